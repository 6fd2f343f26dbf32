package fsm

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// describeOutcome prints the outcome of an entry, with one line for each result and each lease
// request.
func describeOutcome(stamp clock.Millis, cmds []Command, out Outcome) []string {
	var lines []string
	if out.Now != stamp {
		lines = append(lines, fmt.Sprintf("now %d", out.Now))
	}
	for i, r := range out.Results {
		switch {
		case r.Err != nil:
			lines = append(lines, "refused: "+r.Err.Error())
			continue
		case cmds[i].kind() == KindPolicies:
			lines = append(lines, fmt.Sprintf("version %d", r.Version))
		}
		lines = append(lines, describeRequest(cmds[i], r)...)
		switch c := cmds[i].(type) {
		case *Exchange:
			lines = append(lines, describeExchange(c, r)...)
		case *RegionExchange:
			lines = append(lines, describeExchange(&c.Exchange, r)...)
			lines = append(lines, describeParentStatus(r.ParentStatus)...)
		case Acquire:
			lines = append(lines, describePermit(r.Permit))
		}
		if r.ForwardToRoot {
			lines = append(lines, "the root must decide this command")
		}
	}
	for _, p := range out.Pushes {
		lines = append(lines, fmt.Sprintf("push to %s: %s/%s %s", holderName(p.Edge), p.Policy, p.Key, describeShare(p.Share)))
	}
	for _, r := range out.Recalls {
		what := "a report"
		if r.Return {
			what = "its credits"
		}
		lines = append(lines, fmt.Sprintf("recall %s/%s: %s owes %s", r.Policy, r.Key, holderName(r.EdgeID), what))
	}
	for _, budget := range out.Wakeups {
		lines = append(lines, fmt.Sprintf("wake the waiters of %q", budget))
	}
	for _, d := range out.Demands {
		lines = append(lines, describeDemand(d))
	}
	var news []string
	if len(out.ChangedPolicies) > 0 {
		news = append(news, "policies changed: "+strings.Join(out.ChangedPolicies, " "))
	}
	for _, k := range out.ChangedKeys {
		news = append(news, fmt.Sprintf("key changed: %s/%s", k.Policy, k.Key))
	}
	if out.Stepped {
		news = append(news, "the clock stepped")
	}
	if out.DigestDue {
		news = append(news, "a digest is due")
	}
	if len(out.ServedTickets) > 0 || out.WakesAllTickets {
		news = append(news, "the waiting clients are woken")
	}
	if out.AlarmsChanged {
		news = append(news, "alarms changed")
	}
	return append(lines, news...)
}

func describeExchange(x *Exchange, r Result) []string {
	lines := []string{fmt.Sprintf("session %d", r.Session)}
	for i, a := range r.Leases {
		lines = append(lines, fmt.Sprintf("%s/%s %s", x.Leases[i].Policy, x.Leases[i].Key, describeAnswer(a)))
	}
	for i, a := range r.Shares {
		lines = append(lines, fmt.Sprintf("%s/%s %s", x.ConcurrencyReports[i].Policy, x.ConcurrencyReports[i].Key, describeShareAnswer(a)))
	}
	return lines
}

func describeAnswer(a LeaseResponse) string {
	if a.Err != nil {
		return "refused: " + a.Err.Error()
	}
	s := fmt.Sprintf("granted %d in %v ttl %d, left %d of %d", a.Granted, a.Window, a.TTL, a.Left, a.Limit)
	if a.RetryAfter != 0 {
		s += fmt.Sprintf(", retry after %d", a.RetryAfter)
	}
	if o := a.Outlook; o.Demand > 0 {
		s += fmt.Sprintf(", %d expect %d", o.Holders, o.Demand)
	}
	if a.ReportWithin != 0 {
		s += fmt.Sprintf(", report within %d", a.ReportWithin)
	}
	if a.RootClock != 0 {
		s += fmt.Sprintf(", root clock %d", a.RootClock)
	}
	return s
}

// describeState prints the replicated state, sorted by name.
func describeState(m *Machine) []string {
	lines := []string{
		fmt.Sprintf("now %d, cluster %q, policies version %d, next session %d", m.now, m.clusterID, m.policyVersion, m.nextHolder),
	}
	if r := m.recovery; r.At > 0 {
		lines = append(lines, fmt.Sprintf("generation %d since %d", r.Generation, r.Began))
		for _, p := range m.Reopens() {
			lines = append(lines, fmt.Sprintf("    %s reopens at %d", p.Policy, p.At))
		}
	}
	_, policies := m.Policies()
	for _, p := range policies {
		c := p.Counters
		lines = append(lines, fmt.Sprintf("policy %s: %s", p.Name, describePolicy(p)),
			fmt.Sprintf("    live: %d keys, capacity %d, out %d, used %d; ever: granted %d, returned %d, used %d, refused %d",
				c.LiveKeys, c.LiveCapacity, c.LiveOutstanding, c.LiveUsed, c.GrantedTotal, c.ReturnedTotal, c.Used, c.Refused))
		if c.WorstOvershoot > 0 {
			lines = append(lines, fmt.Sprintf("    overshot by %d", c.WorstOvershoot))
		}
	}
	edges := maps.Collect(cow.Sorted(m.sessions.edges))
	for _, id := range slices.Sorted(maps.Keys(edges)) {
		e := edges[id]
		replaced := slices.DeleteFunc(slices.Clone(e.replaced[:]), func(i uint64) bool { return i == 0 })
		lines = append(lines, fmt.Sprintf("edge %s: incarnation %d after %v, session %d, seq %d, seen %d",
			holderName(id), e.incarnation, replaced, e.holder, e.seq, e.lastSeenAt))
	}
	var budgets []string
	for b := range m.Freeze().Budgets {
		s := fmt.Sprintf("%s/%s %v: out %d of %d, peak %d, used %d", b.Policy, b.Key, b.Window, b.Outstanding, b.Capacity, b.Peak, b.Used)
		if b.Taken > 0 || b.Untracked > 0 {
			s += fmt.Sprintf(", taken %d, given %d", b.Taken, b.Untracked)
		}
		for _, h := range b.Holders {
			s += fmt.Sprintf("; %d has %d-%d, used %d", h.Holder, h.Granted, h.Returned, h.Used)
			if h.Expect > 0 {
				s += fmt.Sprintf(", expects %d", h.Expect)
			}
		}
		if b.History.Demand > 0 {
			s += fmt.Sprintf("; %d expected %d in the window before", b.History.Holders, b.History.Demand)
		}
		budgets = append(budgets, s)
	}
	budgets = append(budgets, describeStates(m)...)
	slices.Sort(budgets)
	lines = append(lines, budgets...)
	lines = append(lines, describeRegions(m)...)
	lines = append(lines, describeParent(m)...)
	for _, a := range m.Alarms() {
		lines = append(lines, fmt.Sprintf("alarm %s at %s since %d: %s", a.Kind, a.Node, a.At, a.Detail))
	}
	return lines
}

func describePolicy(p PolicyStatus) string {
	s := fmt.Sprintf("%d per %s", p.Limit, describeCadence(p.Cadence))
	if p.Limit == 0 {
		s = cmp.Or(string(p.Strategy), "no rate")
	}
	if p.Kind != policy.Limit {
		s += ", " + p.Kind.String()
	}
	if p.Overdraft {
		s += ", overdraft"
	}
	if p.Kind == policy.Concurrency {
		s += fmt.Sprintf(", %d slots of %d, last rtt %d", p.Concurrency.InFlight, p.Concurrency.Limit, p.Concurrency.LastRTT)
	}
	return s
}

func describeCadence(c escrow.Cadence) string {
	if c.Kind == escrow.Fixed {
		return fmt.Sprintf("%d ms from %d", c.Period, c.Anchor)
	}
	return fmt.Sprintf("%v%+d", c.Kind, c.OffsetMinutes)
}
