package cli

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A regionDemo is the demo of a cluster with regions. All regions send requests for one key, and
// together they ask for 20% more than its limit. Each region also has ordinary users, who stay
// far below their limits, and a stream of new users. The root is killed and restarted. Then most of the
// demand moves to the next region, which is partitioned from its parent and reconnected, and so on.
type regionDemo struct {
	*demo
	regions []*demoRegion
	phase   atomic.Pointer[demoPhase]
	// withoutRoot counts the requests of ordinary users that began and ended while the root was down.
	withoutRoot userCounts
	// newUserPolicy is the policy of the new users. newWhileCutOff counts those of a region that had noticed the loss of its parent,
	// and byFallback those that a fallback has admitted.
	newUserPolicy  string
	newWhileCutOff userCounts
	byFallback     atomic.Int64
}

// A demoRegion is one region of a regionDemo.
type demoRegion struct {
	*devCluster
	admitted, denied atomic.Int64 // since the last update of the view
	users, newUsers  userCounts   // likewise
}

// A demoPhase is one step of a regionDemo. It lasts for phaseDuration.
type demoPhase struct {
	busyRegion  int // index of the region with most of the demand
	partitioned bool
	isRootDown  bool
	text        string
}

const (
	phaseDuration  = 7 * time.Second // so that phases change in the middle of windows
	regionDemoKey  = "all"
	regionDemoLoad = 1.2
	regionDemoSkew = 0.7 // fraction of the demand that goes to the busy region alone
)

func (t *regionDemo) phaseAt(n int) *demoPhase {
	const phases = 6
	before, next := n/phases%len(t.regions), (n/phases+1)%len(t.regions)
	name := t.regions[next].name
	all := [phases]demoPhase{
		{busyRegion: before, text: "most of the demand is in " + t.regions[before].name},
		{busyRegion: before, isRootDown: true, text: "the root is down"},
		{busyRegion: before, text: "the root is back"},
		{busyRegion: next, text: "the demand has moved to " + name},
		{busyRegion: next, partitioned: true, text: name + " is cut off from its parent"},
		{busyRegion: next, text: name + " is back"},
	}
	return &all[n%phases]
}

// runRegionDemo sends traffic to the regions and displays the results until ctx is done.
func (d *demo) runRegionDemo(ctx context.Context, newUserPolicy string, out io.Writer) error {
	t := &regionDemo{demo: d, newUserPolicy: newUserPolicy}
	for _, r := range d.cluster.regions {
		t.regions = append(t.regions, &demoRegion{devCluster: r})
	}
	t.phase.Store(t.phaseAt(0))
	ctx, stop := context.WithCancel(ctx)
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	each := max(1, d.opts.edges/len(t.regions))
	for i := range each * len(t.regions) {
		cfg := edge.DefaultConfig()
		cfg.EdgeID, cfg.Addresses, cfg.Logger = fmt.Sprintf("demo-%03d", i), t.regions[i/each].addresses(), slog.New(slog.DiscardHandler)
		cfg.OnAdmit = d.tally.admitLeased
		e, err := edge.Open(ctx, cfg)
		if err != nil {
			return err
		}
		d.edges = append(d.edges, e)
		running.Go(func() { t.sendTraffic(ctx, e.Limiter(d.policy.Name), i/each, each) })
	}
	for i, r := range t.regions {
		running.Go(func() { t.sendNewUsers(ctx, d.edges[i*each].Limiter(newUserPolicy), r) })
		for n := range demoUsers {
			l := d.edges[i*each+n%each].Limiter(d.policy.Name)
			running.Go(func() { t.sendUserTraffic(ctx, l, r, fmt.Sprintf("user-%s-%d", r.name, n)) })
		}
	}
	if d.opts.killLeader > 0 {
		running.Go(func() { d.killLeaders(ctx) })
	}
	return t.show(ctx, out)
}

// sendTraffic sends the requests of one edge until ctx is done. region is the index of the edge's
// region, and edges is the number of edges in that region.
func (t *regionDemo) sendTraffic(ctx context.Context, l *edge.Limiter, region, edges int) {
	w := t.policy.Cadence.At(0)
	// requests per second
	totalRate := regionDemoLoad * float64(t.policy.Limit) / float64(w.End-w.Start) * 1000
	for s, next := t.regions[region], time.Now(); ; {
		fraction := (1 - regionDemoSkew) / float64(len(t.regions))
		if t.phase.Load().busyRegion == region {
			fraction += regionDemoSkew
		}
		rate := min(max(totalRate*fraction/float64(edges), 1), float64(t.opts.rate))
		next = next.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second)))
		select {
		case <-ctx.Done():
			return
		case <-time.After(time.Until(next)):
		}
		d, err := l.Check(ctx, regionDemoKey, 1)
		switch {
		case d.Allowed:
			s.admitted.Add(1)
		case ctx.Err() != nil:
			return
		default:
			s.denied.Add(1)
		}
		t.tally.countDecision(regionDemoKey, &d, err)
	}
}

// show advances the phases and displays the state every second until ctx is done. It redraws a
// screen if out is a terminal, and otherwise prints a line.
func (t *regionDemo) show(ctx context.Context, out io.Writer) error {
	live, tick := isTerminal(out), time.NewTicker(time.Second)
	defer tick.Stop()
	if live {
		fmt.Fprint(out, clearScreen)
	}
	for begin := time.Now(); ; {
		select {
		case <-ctx.Done():
			t.printSummary(out, time.Since(begin))
			fmt.Fprintf(out, "ordinary users while the root was down: %s admitted\n", t.withoutRoot.take())
			fmt.Fprintf(out, "new users once their region had noticed a cut: %s admitted, %d by a fallback\n",
				t.newWhileCutOff.take(), t.byFallback.Load())
			return nil
		case <-tick.C:
		}
		if screen, line := t.render(); live {
			fmt.Fprint(out, redraw(screen))
		} else {
			fmt.Fprintf(out, "%4.0fs  %s\n", time.Since(begin).Seconds(), line)
		}
		now := t.phaseAt(int(time.Since(begin).Round(time.Second) / phaseDuration))
		if err := t.setRootDown(now.isRootDown); err != nil {
			return err
		}
		t.phase.Store(now)
		for i, s := range t.regions {
			s.link.Cut(now.partitioned && now.busyRegion == i)
		}
	}
}

// render describes the last second, both as a full screen and as one line. It resets the counters
// of the regions.
func (t *regionDemo) render() (screen, line string) {
	const width = 30
	var b strings.Builder
	text, limit := t.phase.Load().text, t.policy.Limit
	fmt.Fprintf(&b, "policy %s: %d per %s, for %s together\nnow: %s\n\n",
		t.policy.Name, limit, policy.DescribePeriod(&t.policy), pluralize(len(t.regions), "region"), text)
	fmt.Fprintf(&b, "%-8s %-7s %10s %9s  %s\n", "REGION", "PARENT", "ADMITTED/S", "DENIED/S", "ESCROW: # granted, + available")
	users := fmt.Sprintf("\n%-8s %12s  %-18s %s\n", "REGION", "KEYS AT HOME", "ORDINARY USERS", "NEW USERS, UNDER "+t.newUserPolicy)
	for _, s := range t.regions {
		var e fsm.EscrowState
		var homeKeys int
		parent := "up"
		s.query(func(m *fsm.Machine) {
			e, homeKeys = m.Escrow(t.policy.Name, regionDemoKey), m.HomeKeys()
			if m.Parent().Unreachable {
				parent = "cut off"
			}
		})
		admitted, held := s.admitted.Swap(0), e.Granted-e.Returned
		leased, has := int(min(e.Spent+e.Leased, limit)*width/limit), int(min(held, limit)*width/limit)
		bar := strings.Repeat("#", leased) + strings.Repeat("+", has-leased) + strings.Repeat(".", width-has)
		fmt.Fprintf(&b, "%-8.8s %-7s %10d %9d  %s %d\n", s.name, parent, admitted, s.denied.Swap(0), bar, held)
		served, servedNew := s.users.take(), s.newUsers.take()
		users += fmt.Sprintf("%-8.8s %12d  %-18s %s admitted\n", s.name, homeKeys, served+" admitted", servedNew)
		line += fmt.Sprintf("%s %4d/s escrow %-5d users %-9s new %-8s ", s.name, admitted, held, served, servedNew)
	}
	b.WriteString(users)
	worst, _ := t.tally.overshoot()
	var admitted int64
	if keys := t.tally.topKeys(1); len(keys) > 0 && keys[0].key == regionDemoKey {
		admitted = keys[0].admitted
	}
	fmt.Fprintf(&b, "\nall      admitted %d of %d in this window; ever exceeded by Δ = %d\n", admitted, limit, worst)
	fmt.Fprintf(&b, "new      %s admitted by a fallback so far\n", pluralize(t.byFallback.Load(), "user"))
	fmt.Fprintf(&b, "root     leader killed %s\n\n", pluralize(t.kills.Load(), "time"))
	b.WriteString(t.cluster.consoleLines() + "Ctrl-C stops it\n")
	return b.String(), fmt.Sprintf("%sworst Δ %d  %s", line, worst, text)
}
