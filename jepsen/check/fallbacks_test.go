package check

import (
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A visitHistory is a hand-made history of visitors, in which the region us is cut off from second 10 to second 30.
type visitHistory struct {
	*userHistory
	kind   history.VisitKind
	viaSDK bool
	// key names the visitor of the next requests.
	key string
}

func newVisitHistory(t *testing.T, fallback string) *visitHistory {
	f, err := policy.Parse("test", []byte("version: 2\npolicies: {api: {limit: 20, period: 2s, fallback: "+fallback+"}}"))
	if err != nil {
		t.Fatal(err)
	}
	h := &visitHistory{userHistory: newUserHistory(f.Policies[0]), kind: history.VisitCheck}
	h.whole.Faults = []Fault{{Nemesis: "wan-cut", Targets: []string{"us-n1"}, From: 10_000 * ms, To: 30_000 * ms}}
	return h
}

// send adds a request in the given second, and returns it.
func (h *visitHistory) send(site *Case, second float64, cost int64, d strategy.Decision) *history.Visit {
	at := history.Time(second*1000) * ms
	d.ResetAt = (int64(second)/2 + 1) * 2000
	client := &history.Client{Header: history.Header{Client: site.Name + "-e1"}, Visits: []history.Visit{{
		Kind: h.kind, ViaSDK: h.viaSDK, Policy: "api", Key: h.key, Estimate: cost, Cost: cost, Sent: at, Ended: at + ms, Decision: d,
	}}}
	h.whole.History = append(h.whole.History, client)
	return &client.Visits[0]
}

// sendNewUsers adds the requests of 40 new users within two seconds.
func (h *visitHistory) sendNewUsers(site *Case, second float64, d strategy.Decision, failure string) {
	for i := range 40 {
		h.key += "x"
		h.send(site, second+float64(i)/20, 1, d).Error = failure
	}
}

// stall makes a cluster's exchanges fail for one second.
func stall(c *Case, second history.Time) {
	for i := range c.History[0].Ops {
		if o := &c.History[0].Ops[i]; o.At/(1000*ms) == second {
			o.Outcome = history.Info
		}
	}
}

func TestFallbackVerdicts(t *testing.T) {
	var (
		allowed    = strategy.Decision{Allowed: true}
		marked     = strategy.Decision{Allowed: true, Fallback: true}
		refused    = strategy.Decision{Reason: strategy.ReasonLeasedElsewhere, Fallback: true}
		unanswered = strategy.Decision{Reason: strategy.ReasonUnavailable}
	)
	cutBoth := func(h *visitHistory) { h.whole.Faults[0].Targets = []string{"us-n1", "eu-n1"} }
	// cover adds all that a run must have seen.
	cover := func(h *visitHistory, kinds ...history.VisitKind) {
		h.whole.Need.Fallbacks = 1
		h.sendNewUsers(h.us, 2, allowed, "")
		h.sendNewUsers(h.us, 20, marked, "")
		for _, h.kind = range kinds {
			for _, h.viaSDK = range []bool{false, true} {
				h.key += "x"
				h.send(h.us, 20, 8, marked)
				h.send(h.us, 20, 1, refused)
			}
		}
	}
	// The limit is 20 units in 2 s, and the fallback admits 8.
	tests := []struct {
		name, want string
		play       func(h *visitHistory)
	}{
		{"the limit and a fallback in each region", "", func(h *visitHistory) {
			cutBoth(h)
			h.send(h.root, 20, 20, allowed)
			h.send(h.us, 20, 8, marked)
			h.send(h.eu, 20, 8, marked)
			h.send(h.us, 22.1, 8, marked)
		}},
		{"more than the fallback", "limit", func(h *visitHistory) {
			h.send(h.us, 20, 8, marked)
			h.send(h.us, 20.1, 1, marked)
		}},
		{"a new window for each request", "limit", func(h *visitHistory) {
			for i := range 3 {
				h.send(h.us, 20, 8, marked).Decision.ResetAt += int64(i)
			}
		}},
		{"an admission that lacks the mark", "limit", func(h *visitHistory) {
			h.send(h.root, 20, 20, allowed)
			h.send(h.us, 20, 1, allowed)
		}},
		{"one debit crosses the limit", "", func(h *visitHistory) {
			h.kind = history.VisitDebit
			h.send(h.root, 20, 19, allowed)
			h.send(h.eu, 20, 19, allowed).Cost = 3
		}},
		{"two debits cross the limit", "limit", func(h *visitHistory) {
			h.kind = history.VisitDebit
			for range 8 {
				h.send(h.root, 20, 3, allowed)
			}
		}},
		{"a settlement makes room", "", func(h *visitHistory) {
			h.kind = history.VisitReserve
			h.send(h.us, 20, 8, marked).Cost = 1
			h.send(h.us, 20.1, 7, marked)
		}},

		{"a fallback before the cut", "use", func(h *visitHistory) { h.send(h.us, 9, 1, marked) }},
		{"a fallback just after the cut", "", func(h *visitHistory) { h.send(h.us, 35, 1, marked) }},
		{"a fallback long after the cut", "use", func(h *visitHistory) { h.send(h.us, 37, 9, refused) }},
		{"a fallback in the other region", "use", func(h *visitHistory) { h.send(h.eu, 20, 1, marked) }},
		{"a fallback at the root", "use", func(h *visitHistory) { h.send(h.root, 20, 1, marked) }},
		{"a fallback after the root has stalled", "", func(h *visitHistory) {
			stall(h.root, 47)
			h.send(h.eu, 50, 1, marked)
		}},

		{"new users fail until the cut is noticed", "", func(h *visitHistory) { h.sendNewUsers(h.us, 12, unanswered, "") }},
		{"new users fail later", "service", func(h *visitHistory) { h.sendNewUsers(h.us, 15, unanswered, "") }},
		{"new users fail with a healthy link", "service", func(h *visitHistory) { h.sendNewUsers(h.eu, 15, unanswered, "") }},
		{"settlements fail", "service", func(h *visitHistory) { h.sendNewUsers(h.us, 15, marked, "unavailable") }},
		{"an election delays the notice", "", func(h *visitHistory) {
			stall(h.us, 13)
			h.sendNewUsers(h.us, 15, unanswered, "")
		}},
		{"an election does not delay it for ever", "service", func(h *visitHistory) {
			stall(h.us, 13)
			h.sendNewUsers(h.us, 20, unanswered, "")
		}},
		{"a later election ends the fallback", "service", func(h *visitHistory) {
			stall(h.us, 18)
			h.sendNewUsers(h.us, 20, unanswered, "")
		}},
		{"the region forgets the cut in an early election", "service", func(h *visitHistory) {
			h.send(h.us, 12.5, 1, marked)
			stall(h.us, 13)
			h.sendNewUsers(h.us, 15, unanswered, "")
		}},
		{"a light user is denied", "service", func(h *visitHistory) { h.send(h.us, 20, 8, refused) }},

		{"enough of everything", "", func(h *visitHistory) { cover(h, history.VisitCheck, history.VisitDebit, history.VisitReserve) }},
		{"no reservations", "limit-shortfall", func(h *visitHistory) { cover(h, history.VisitCheck, history.VisitDebit) }},
		{"no visitors", "limit-shortfall service-shortfall use-shortfall", func(h *visitHistory) { h.whole.Need.Fallbacks = 1 }},
	}
	checkers := map[string]func(*Case, [][]visit, *problems){"limit": fallbackLimits, "use": fallbackUse, "service": fallbackService}
	for name, fallback := range map[string]string{"fixed": "{limit: 8, period: 2s}", "gcra": "{strategy: gcra, limit: 8, period: 2s}"} {
		for _, tt := range tests {
			t.Run(name+"/"+tt.name, func(t *testing.T) {
				h := newVisitHistory(t, fallback)
				tt.play(h)
				var failed []string
				for _, name := range sortedKeys(checkers) {
					var p problems
					withVisits(checkers[name])(h.whole, &p)
					if p.found > 0 {
						failed = append(failed, name)
						t.Log(p.list)
					}
					if len(p.shortfalls) > 0 {
						failed = append(failed, name+"-shortfall")
					}
				}
				if got := strings.Join(failed, " "); got != tt.want {
					t.Errorf("the verdicts %q fail, want %q", got, tt.want)
				}
			})
		}
	}
}
