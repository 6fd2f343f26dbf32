package tree

import (
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
)

// A Rule names an unsafe shortcut. The real code has no switch for it, so the model changes a
// message or a state as code with that shortcut would.
type Rule string

// The shortcuts.
const (
	Intact          Rule = ""
	OwnSweep        Rule = "own-sweep"         // a region forgets a window by its own clock
	RootClockSweep  Rule = "root-clock-sweep"  // or when the root's clock has passed its end, although that has stepped
	FromReceipt     Rule = "sample-late"       // it reads its clock when the response comes
	KeepsSample     Rule = "sample-kept"       // a new leader goes on with the clock sample
	TermLate        Rule = "term-late"         // the term is that of proposing, not of sending
	BestSample      Rule = "best-sample"       // of two clock samples the one counts that gives later deadlines
	ReportsFirst    Rule = "report-first"      // a return is reported before it is in the log
	ForgetsReturned Rule = "forget-returned"   // an escrow is forgotten when all of it was returned
	NoMaxTTL        Rule = "no-max-ttl"        // credits are leased until the window ends, beyond the maximum lease TTL
	SameHolder      Rule = "same-holder"       // a restored region goes on as who it was
	MaxTTLPerLevel  Rule = "max-ttl-per-level" // each level counts the maximum lease TTL from its own response
	AnyVersion      Rule = "any-version"       // a clock sample renews escrows although the root's policies have changed
)

func (r Rule) breakRequest(q *federation.Request, m *machine) {
	if r == ReportsFirst && len(q.Leases) > 0 && q.Leases[0].Need == 0 {
		q.Leases[0].Returned += spare(m.escrow)
	}
}

func (s *State) breakLink(i int, l *fsm.ParentReply) {
	c, p := &s.Clusters[i], s.at(i).packed.Parent
	l.Grants = slices.Clone(l.Grants)
	longer := clock.Millis(0)
	switch s.w.Rule {
	case RootClockSweep:
		l.Root.SteppedAt = 0
	case FromReceipt:
		l.SentAt = clock.Millis(c.Clock)
	case TermLate:
		l.Term = uint64(c.Term)
	case BestSample:
		if old, ok := p.Latest(l.Term, l.SentAt); ok && old < l.Root.Latest {
			longer, l.Root.Latest = l.Root.Latest-old, old
		}
	case NoMaxTTL:
		longer = begin
	case MaxTTLPerLevel:
		l.Root.RootStamp = l.Root.Latest
	case AnyVersion:
		l.Root.PolicyVersion = 1
	}
	for k := range l.Grants {
		l.Grants[k].TTL += longer
	}
}

// A Refutation pairs a shortcut with a small world in which it violates an invariant.
type Refutation struct {
	Rule   Rule
	Breaks string
	world  func(*World)
}

// World returns that world, with a shortcut or Intact.
func (r Refutation) World(rule Rule) *World {
	w := &World{Regions: 1, Limit: 1, Window: 1, MaxLeaseTTL: 2, Budget: Budget{Ticks: 1, Requests: 2}, Rule: rule}
	r.world(w)
	return w
}

// Refutations lists the shortcuts.
func Refutations() []Refutation {
	return []Refutation{
		{OwnSweep, "Limit", func(w *World) { w.Steps = 1 }},
		{RootClockSweep, "Limit", func(w *World) { w.RootSteps, w.Requests = 1, 3 }},
		{FromReceipt, "Window", func(w *World) { w.Slow, w.Requests = true, 1 }},
		{KeepsSample, "Window", func(w *World) { w.Elections = 1 }},
		{TermLate, "Window", func(w *World) { w.Elections, w.Slow, w.Requests = 1, true, 1 }},
		{BestSample, "Window", func(w *World) { w.RootSteps = 1 }},
		{ReportsFirst, "Limit", func(w *World) { w.Returns = 1 }},
		{ForgetsReturned, "Limit", func(w *World) { w.Returns, w.Requests = 1, 3 }},
		{NoMaxTTL, "Window", func(w *World) { w.Window, w.MaxLeaseTTL, w.RootSteps = 3, 1, 1 }},
		{SameHolder, "Limit", func(w *World) { w.Restores = 1 }},
		{MaxTTLPerLevel, "Window", func(w *World) {
			w.Regions, w.Deep, w.Window, w.MaxLeaseTTL, w.RootSteps, w.Requests = 2, true, 3, 1, 1, 3
		}},
		{AnyVersion, "Window", func(w *World) { w.Window, w.MaxLeaseTTL, w.Ticks, w.Corrections = 4, 1, 2, 1 }},
	}
}

// Rules lists the shortcuts.
func Rules() (all []Rule) {
	for _, r := range Refutations() {
		all = append(all, r.Rule)
	}
	return all
}
