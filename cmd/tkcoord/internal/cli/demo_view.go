package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// demoLegend explains the columns of the demo's table.
const demoLegend = `ADMITTED     requests that were admitted, or the most that were in flight
SHARE        the region's or the tenant's part of the admitted requests
LOCAL        admissions that an edge decided from its lease, with no round trip
DENIED       requests refused because of the limit
UNAVAILABLE  requests refused because the cluster did not answer in time
`

const (
	// demoViewDelay is how long the view waits after the end of a window, for the responses that are still on their way.
	demoViewDelay = 500 * time.Millisecond
	demoBarWidth  = 20 // columns of a full bar
)

// show displays each complete window and each change of the fault until ctx is done, or until a limit was exceeded. It
// redraws a screen if out is a terminal, and otherwise appends to out.
func (d *demo) show(ctx context.Context, out io.Writer, edges int) error {
	where := "of one cluster"
	if d.sites[0].region != "" {
		where = "in " + pluralize(len(d.sites), "region")
	}
	title := fmt.Sprintf("%d edges (clients) %s send more requests than their limits allow.\n", edges, where)
	footer := "The console is at " + d.consoleURL + ". Ctrl-C stops the demo.\n"
	isLive := isTerminal(out)
	if isLive {
		fmt.Fprint(out, clearScreen)
	} else {
		fmt.Fprint(out, "\n"+title+demoLegend)
	}
	begin := time.Now()
	shownEnd, shownFault, counts := d.windowAt(begin).End, "", "Waiting for the end of the first complete window.\n"
	faultIn := map[escrow.Millis]string{} // the latest fault in each window that is not shown yet, by the window's end
	for sleepUnlessDone(ctx, 100*time.Millisecond) {
		now, fault := time.Now(), "none"
		if description := d.activeFault.Load(); description != nil {
			fault = *description
			faultIn[d.windowAt(now).End] = fault
		}
		end := d.windowAt(now.Add(-demoViewDelay)).Start
		isNewWindow := end > shownEnd
		if isNewWindow {
			counts = fmt.Sprintf("Counted by the clients in the window of %s that ended at second %.0f\nFault in that window: %s\n%s",
				policy.DescribePeriod(&d.budget), time.UnixMilli(int64(end)).Sub(begin).Seconds(), cmp.Or(faultIn[end], "none"),
				d.renderWindow(end))
			maps.DeleteFunc(faultIn, func(older escrow.Millis, _ string) bool { return older <= end })
		}
		if err := d.checkLimits(); err != nil {
			return err
		}
		status := fmt.Sprintf("Active fault at second %.0f: %s\n", now.Sub(begin).Seconds(), fault)
		if isLive {
			screen := title + status + "\n" + counts + "\n" + demoLegend + footer
			fmt.Fprint(out, redraw(clip(screen, terminalSize(out))))
		}
		if !isLive && isNewWindow {
			fmt.Fprint(out, "\n"+counts)
		}
		if !isLive && fault != shownFault {
			fmt.Fprint(out, "\n"+status)
		}
		shownEnd, shownFault = max(shownEnd, end), fault
	}
	return nil
}

// renderWindow returns the table of the window that ends at end. The bars come last, so that a terminal of 80 columns cuts
// off no figure.
func (d *demo) renderWindow(end escrow.Millis) string {
	var b strings.Builder
	const format = "%-21.21s %11s  %10s %6s %6s %6v %11v %s\n"
	fmt.Fprintf(&b, format, "POLICY", "LIMIT", "ADMITTED", "SHARE", "LOCAL", "DENIED", "UNAVAILABLE", "PART OF THE LIMIT")
	counts := d.tally.countsIn(end)
	addRow := func(p *policy.Policy, label, part string) {
		c, limit, share := counts[tallyRow{p.Name, part}], "", ""
		if part == "" {
			limit = describeUsage(p, limitOf(p))
		} else {
			share = formatPercentage(c.admitted, counts[tallyRow{policy: p.Name}].admitted)
		}
		used := fmt.Sprint(c.used)
		if p.Kind == policy.Concurrency {
			used = describeUsage(p, c.used)
		}
		full := int(min(demoBarWidth, c.used*demoBarWidth/limitOf(p)))
		bar := strings.Repeat("#", full) + strings.Repeat(".", demoBarWidth-full)
		fmt.Fprintf(&b, format, label, limit, used, share, formatPercentage(c.local, c.admitted), c.denied, c.unavailable, bar)
	}
	addRow(&d.budget, demoTitles[policy.Limit], "")
	for _, site := range d.sites {
		if site.region != "" {
			addRow(&d.budget, "  region "+site.region, site.region)
		}
	}
	addRow(&d.fairShare, demoTitles[policy.FairShare], "")
	for _, tenant := range d.tenants {
		addRow(&d.fairShare, fmt.Sprintf("  %s, %s", tenant.Name, tenant.Size), tenant.Name)
	}
	addRow(&d.concurrency, demoTitles[policy.Concurrency], "")
	return b.String() + "No limit has been exceeded so far.\n"
}

// demoTitles has the names under which the view shows the policies of the demo.
var demoTitles = map[policy.Kind]string{
	policy.Limit: "Global budget", policy.FairShare: "Tenants' fair share", policy.Concurrency: "Concurrency limit",
}

// describeUsage formats n requests in the unit of p's limit.
func describeUsage(p *policy.Policy, n int64) string {
	if p.Kind == policy.Concurrency {
		return fmt.Sprintf("%d at once", n)
	}
	return fmt.Sprintf("%d per %s", n, policy.DescribePeriod(p))
}

// formatPercentage formats part as a percentage of whole. It returns "" if whole is 0.
func formatPercentage(part, whole int64) string {
	if whole == 0 {
		return ""
	}
	return fmt.Sprintf("%.1f%%", 100*float64(part)/float64(whole))
}

// checkLimits returns an error for each policy under which the edges have ever admitted more than the limit.
func (d *demo) checkLimits() (err error) {
	for _, p := range d.all() {
		if highest := d.tally.highestUsage(p.Name); highest > limitOf(&p) {
			err = errors.Join(err, fmt.Errorf("the limit of %s was exceeded: the edges admitted %s, and the limit is %d",
				p.Name, describeUsage(&p, highest), limitOf(&p)))
		}
	}
	return err
}

// printSummary prints the result of a demo in which no limit was exceeded.
func (d *demo) printSummary(w io.Writer) {
	fmt.Fprintln(w, "\nNo limit was exceeded. These were the highest counts:")
	for _, p := range d.all() {
		fmt.Fprintf(w, "  %-19s  %d of %s\n", demoTitles[p.Kind], d.tally.highestUsage(p.Name), describeUsage(&p, limitOf(&p)))
	}
}
