package report

import (
	"cmp"
	"fmt"
	"html"
	"html/template"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// usageColumns is the number of steps in which a usage is drawn, and usageHeight the height of its area.
const usageColumns, usageHeight = 486, 84

// siteColours is the number of classes s0, s1, … in the style sheet.
const siteColours = 6

// peaks divides the time of the run into usageColumns parts, and returns for each part what each site had in use at the instant when
// their sum was highest. So a drawing never shows more than was in use at one instant, and hides no peak.
func (s *series) peaks(u check.Usage, sites int) [][]int64 {
	type change struct {
		at    history.Time
		site  int
		units int64
	}
	var changes []change
	for _, span := range u.Spans {
		if span.From < span.To {
			changes = append(changes, change{span.From, span.Site, span.Units}, change{span.To, span.Site, -span.Units})
		}
	}
	slices.SortFunc(changes, func(a, b change) int { return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.units, b.units)) })
	peaks, inUse := make([][]int64, usageColumns), make([]int64, sites)
	var total int64
	for column := range peaks {
		end, highest := s.from+(s.to-s.from)*history.Time(column+1)/usageColumns, total
		peaks[column] = slices.Clone(inUse)
		for ; len(changes) > 0 && changes[0].at < end; changes = changes[1:] {
			inUse[changes[0].site] += changes[0].units
			total += changes[0].units
			if total > highest {
				highest = total
				copy(peaks[column], inUse)
			}
		}
	}
	return peaks
}

// usageChart draws what the sites had in use of one limit, stacked on each other, below a line for the limit.
func (s *series) usageChart(u check.Usage, sites []string, faults []span, marks []history.Time, hasAxis bool) template.HTML {
	p := &plot{series: s, height: plotTop + usageHeight + 8}
	if hasAxis {
		p.height += 16
	}
	top, bottom := float64(plotTop), float64(plotTop+usageHeight)
	peaks, highest := s.peaks(u, len(sites)), 0.0
	stacked := make([][]float64, len(sites)) // the upper edge of each site's band
	for _, inUse := range peaks {
		sum := 0.0
		for site, units := range inUse {
			sum += float64(units)
			stacked[site] = append(stacked[site], sum)
		}
		highest = max(highest, sum)
	}
	sc := scale{most: 1.1 * max(u.Limit, highest, 1), top: top, bottom: bottom}
	p.shade(faults, top, bottom)
	p.seconds(top, bottom, hasAxis)
	p.addf(`<text x="%d" y="19"><tspan class="title">%s</tspan> · %s · peak %s</text>`,
		plotLeft, html.EscapeString(u.Name), html.EscapeString(u.Quantity), whole(highest))
	for site := range slices.Backward(sites) {
		p.band(stacked[site], sc, fmt.Sprint("band s", site%siteColours))
	}
	y := sc.y(u.Limit)
	p.addf(`<line x1="%d" x2="%d" y1="%s" y2="%s" class="limit"/>`, plotLeft, plotRight, num(y), num(y))
	p.text(plotLeft-8, y+4, "legend end", "limit "+whole(u.Limit))
	if y < bottom-12 {
		p.text(plotLeft-8, bottom+4, "tick end", "0")
	}
	p.mark(marks, top, bottom)
	return p.svg(fmt.Sprintf("%s: %s, a peak of %s with a limit of %s", u.Name, u.Quantity, whole(highest), whole(u.Limit)))
}

// whole formats a number of units.
func whole(units float64) string { return strconv.FormatFloat(units, 'f', 0, 64) }

// band fills the area below one value for each of the usageColumns.
func (p *plot) band(values []float64, sc scale, class string) {
	var path strings.Builder
	last := 0.0
	for column, v := range values {
		if v != last {
			fmt.Fprintf(&path, "H%sV%s", num(plotLeft+float64(column*(plotRight-plotLeft))/usageColumns), num(sc.y(v)))
		}
		last = v
	}
	p.addf(`<path d="M%d %s%sH%dV%sZ" class="%s"/>`, plotLeft, num(sc.bottom), path.String(), plotRight, num(sc.bottom), class)
}

// usageCharts draws all limits of a run. Each has the marks of the problems with its policy.
func (s *series) usageCharts(x *check.Case, offences []offence) (drawn []template.HTML) {
	usages := x.Usages()
	for i, u := range usages {
		var marks []history.Time
		for _, o := range offences {
			if o.At != 0 && (o.Budget == u.Policy || strings.HasPrefix(o.Budget, u.Policy+"/")) {
				marks = append(marks, o.At)
			}
		}
		drawn = append(drawn, s.usageChart(u, x.Sites(), faultSpans(x), marks, i == len(usages)-1))
	}
	return drawn
}

// faultSpans returns the times in which faults were in effect.
func faultSpans(x *check.Case) (all []span) {
	for _, f := range x.Faults {
		all = append(all, span{f.From, min(f.To, x.Phases.End)})
	}
	return all
}
