package regions

import (
	"fmt"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
	"github.com/tkcoord/tkcoord/jepsen/perf/plot"
)

// An experiment makes one table.
type experiment struct {
	name      string
	roundTrip time.Duration
	run       func(*lab)
}

// Leaders are killed last: the root's clock may step after that, which moves windows.
var experiments = []experiment{
	{"skew", 2 * ms, skew},
	{"round-trip", ms, roundTrips},
	{"moving", 80 * ms, moving},
	{"cut-off", 80 * ms, cutOff},
	{"edges", 80 * ms, manyEdges},
	{"region-leader", 80 * ms, func(l *lab) { killLeader(l, l.root.Regions()[0]) }},
	{"root-leader", 80 * ms, func(l *lab) { killLeader(l, l.root) }},
}

const (
	offered = limit * 12 / 10
	enough  = 0.99 // of the limit is used
)

// loadNames names the loads that most experiments compare.
var loadNames = []string{"Check", "edges", "Check in turn"}

func lines(names ...string) (all []plot.Line) {
	for _, name := range names {
		all = append(all, plot.Line{Name: name})
	}
	return all
}

func skew(l *lab) {
	published := []struct {
		skew, used float64
		trips      int
	}{{0, 0.973, 92}, {0.25, 0.977, 90}, {0.5, 0.990, 83}, {0.75, 0.957, 102}, {1, 1, 76}}
	edges := l.openEdges(3)
	for _, p := range published {
		l.run(&load{decider: l.checks(3), policy: "batch8", windows: 2, demand: skewed(offered, p.skew)})
		l.run(&load{decider: edges, policy: "batch8", windows: 2, demand: skewed(offered, p.skew)})
		l.run(&load{decider: l.checks(1), policy: "batch8", windows: 2, demand: skewed(limit, p.skew), inTurn: true})
	}
	l.work.Wait()
	l.row("skew | published | %s", strings.Join(loadNames, " | "))
	l.plot = &plot.Plot{
		Title:  "Part of the limit that three regions use",
		XLabel: "skew",
		YLabel: "used",
		Low:    0.9,
		High:   1,
		Lines:  append(lines(loadNames...), lines("published")...),
	}
	for i, p := range published {
		ours := l.loads[3*i:][:3]
		l.row("%v | %.3f, %d | %v | %v | %v", p.skew, p.used, p.trips, ours[0], ours[1], ours[2])
		l.point(p.skew, ours[0].used(), ours[1].used(), ours[2].used(), p.used)
		for k, d := range ours {
			l.want(d.used() >= enough, "%v by %s at skew %v", enough, loadNames[k], p.skew)
		}
	}
}

func roundTrips(l *lab) {
	l.row("round trip | published | p50, p95, p99 | Check | p50, p95, p99 | edges | p50, p95, p99")
	l.plot = &plot.Plot{
		Title:  "Time of an admitted request",
		XLabel: "round trip to the root, ms",
		YLabel: "ms",
		Low:    0.001,
		High:   1000,
		Log:    true,
		Lines:  lines("Check, p50", "edges, p50", "Check, p99", "edges, p99"),
	}
	edges := l.openEdges(3)
	for _, p := range []struct {
		trip      time.Duration
		published string
	}{
		{ms, "1.000, 38 | 0.0, 7.4, 16.2"}, {10 * ms, "1.000, 38 | 0.0, 12.0, 20.2"}, {50 * ms, "1.000, 38 | 0.0, 53.5, 65.0"},
		{100 * ms, "1.000, 39 | 0.0, 102.6, 113.3"}, {150 * ms, " | "},
	} {
		l.root.SetRoundTrip(p.trip)
		c := l.run(&load{decider: l.checks(3), policy: "batch16", windows: 2, demand: skewed(offered, 1)})
		e := l.run(&load{decider: edges, policy: "batch16", windows: 2, demand: skewed(offered, 1)})
		l.work.Wait()
		l.row("%d ms | %s | %v | %.2f, %.1f, %.1f | %v | %.3f, %.1f, %.1f",
			p.trip/ms, p.published, c, c.took(50), c.took(95), c.took(99), e, e.took(50), e.took(95), e.took(99))
		l.point(float64(p.trip/ms), c.took(50), e.took(50), c.took(99), e.took(99))
		for k, d := range []*load{c, e} {
			l.want(d.took(50) <= 2*l.loads[k].took(50), "an untouched p50 of %s at %v", loadNames[k], p.trip)
		}
	}
}

func moving(l *lab) {
	edges, begin := l.openEdges(3), l.nextWindow()
	for _, d := range []decider{l.checks(3), edges} {
		l.send(begin, &load{decider: d, policy: "batch8", windows: 4, demand: skewed(offered, 1), moves: true})
	}
	l.work.Wait()
	l.row("through | used | p50, ms | p95, ms | p99, ms")
	for k, d := range l.loads {
		l.row("%s | %.3f | %.3f | %.1f | %.1f", loadNames[k], d.used(), d.took(50), d.took(95), d.took(99))
	}
}

func cutOff(l *lab) {
	states := []string{"whole", "cut in the middle", "cut", "cut", "cut", "whole from the middle", "whole"}
	edges := l.openEdges(3)
	begin, us := l.nextWindow(), l.root.Regions()[0].Prefix()
	for _, name := range []string{"batch8", "fallback"} {
		l.send(begin, &load{decider: edges, policy: name, windows: len(states), demand: skewed(offered, 0)})
	}
	l.until(begin.Add(window * 3 / 2))
	heal := l.root.Net.Add(func(f netfault.Flow) netfault.Effect {
		return netfault.Effect{
			Cut: strings.HasPrefix(f.From, us) && l.root.Node(f.To) != nil || strings.HasPrefix(f.To, us) && l.root.Node(f.From) != nil,
		}
	})
	l.until(begin.Add(window * 11 / 2))
	heal()
	l.work.Wait()
	l.row("window | link of us | without a fallback: us | all regions | with one: us | all regions")
	without, with := l.loads[0], l.loads[1]
	for w, state := range states {
		usWithout, usWith := without.in(w, 0), with.in(w, 0)
		l.row("%d | %s | %d | %d | %d | %d", w, state, usWithout, without.in(w, anyRegion), usWith, with.in(w, anyRegion))
		l.want(state != "cut" || usWithout == 0 && usWith == fallback, "exactly the fallback in window %d", w)
		l.want(state != "whole" || min(usWithout, usWith) > fallback, "more than the fallback in window %d", w)
	}
}

func manyEdges(l *lab) {
	l.row("edges | used | exchanges a second: of edges with regions | of regions with the root")
	for _, each := range []int{3, 334} {
		d := &load{decider: l.openEdges(each), policy: "large", windows: 3, demand: skewed(largeLimit*12/10, 0)}
		l.until(l.nextWindow())
		l.exchanges.Store(0)
		l.run(d)
		exchanges, seconds := l.exchanges.Load(), float64(d.windows)*window.Seconds()
		l.work.Wait()
		l.row("%d | %.3f | %.0f | %.1f", 3*each, d.used(), float64(exchanges)/seconds, float64(d.trips)/seconds)
	}
}

// maxUndecided is how many calls of Check may get no decision in killLeader: two for each kill. The outcome of
// a call that is in flight at the killed leader is unknown, and nodes do not repeat it, because it could count twice.
const maxUndecided = 6

// killLeader kills the leader of a cluster three times. Demand is half of the limit, so the limit should deny nothing.
func killLeader(l *lab, c *host.Cluster) {
	edges := l.openEdges(3)
	begin := l.nextWindow()
	for _, d := range []decider{l.checks(3), edges} {
		l.send(begin, &load{decider: d, policy: "batch8", windows: 4, demand: skewed(limit/2, 0)})
	}
	var again []string
	for _, after := range []time.Duration{window / 2, 2*window - 50*ms, 3*window + 20*ms} { // regions hold least where windows meet
		l.until(begin.Add(after))
		leader, err := c.Leader(l.ctx)
		killed := time.Now()
		if !l.ok(err) || !l.ok(leader.Kill()) {
			return
		}
		for edges(0, "batch8", fmt.Sprint(l.name, after)) == 0 && l.until(time.Now().Add(ms)) {
			if time.Since(killed) > window {
				l.fail(fmt.Errorf("nothing was granted for %v after %s was killed", window, leader.Name()))
			}
		}
		took := time.Since(killed)
		again = append(again, fmt.Sprint(took.Milliseconds()))
		l.want(took < time.Second || c == l.root, "a grant within a second")
		l.until(killed.Add(mayWait))
		l.ok(leader.EnsureRunning(l.ctx))
	}
	l.work.Wait()
	l.row("through | requests | undecided | denied | longest wait, ms | a new key is granted after, ms")
	undecided := []int{int(l.undecided.Load()), 0} // Edges repeat their requests.
	for k, d := range l.loads {
		denied := d.denied() - undecided[k]
		l.row("%s | %d | %d | %d | %.0f | %s",
			loadNames[k], len(d.requests), undecided[k], denied, d.took(100), []string{"", strings.Join(again, ", ")}[k])
		l.want(denied == 0, "no denial by %s", loadNames[k])
		l.want(undecided[k] <= maxUndecided, "at most %d undecided requests by %s", maxUndecided, loadNames[k])
	}
}
