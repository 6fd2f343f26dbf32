package check

import (
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A userHistory is the hand-made history of one user whose key is delegated to the region us.
type userHistory struct {
	whole, root, us, eu *Case
	requests            []*userRequest
	now                 history.Time
}

// newUserHistory returns an empty history in three clusters that are healthy for a minute.
func newUserHistory(p policy.Policy) *userHistory {
	log := &ReplayedLog{Policies: map[string]policy.Policy{p.Name: p}, Steps: []Step{{}}}
	cluster := func(name string) *Case {
		direct := &history.Client{Header: history.Header{Role: history.RoleDirect}}
		for at := history.Time(0); at < 60_000*ms; at += 100 * ms {
			direct.Ops = append(direct.Ops, history.Op{Call: history.Call{At: at}, Ended: at + ms, Outcome: history.OK})
		}
		return &Case{Meta: Meta{Name: name}, Replayed: log, History: history.History{direct}}
	}
	h := &userHistory{whole: &Case{Replayed: log}, root: cluster("root"), us: cluster("us"), eu: cluster("eu")}
	h.whole.clusters, h.whole.Need.Served, h.whole.Phases.End = []*Case{h.root, h.us, h.eu}, 0.95, 60_000*ms
	return h
}

// decide adds a request that a cluster has received and decided.
func (h *userHistory) decide(c *Case, cost int64, reason strategy.Reason) *userRequest {
	at := clock.Millis(h.now / ms)
	r := &userRequest{
		Decision: strategy.Decision{Allowed: reason == strategy.ReasonNone, Reason: reason, ResetAt: int64(at/2000+1) * 2000},
		cost:     cost, sent: h.now, ended: h.now + ms, site: c, decider: c,
		effect: &publicEffect{at: h.now, delegation: 7, keyEarliest: at, keyLatest: at},
	}
	h.requests, h.now = append(h.requests, r), h.now+2*ms
	return r
}

func (h *userHistory) admit(c *Case, cost int64) *userRequest {
	return h.decide(c, cost, strategy.ReasonNone)
}

// sendLightly adds a request at a site for each of 30 seconds. decider admits them, or is nil if they get no decision.
func (h *userHistory) sendLightly(site, decider *Case) {
	for range 30 {
		h.now = h.now.Add(time.Second)
		r := h.admit(decider, 1)
		r.site = site
		if decider == nil {
			r.Decision, r.effect = strategy.Decision{}, nil
		}
	}
}

func TestUserVerdicts(t *testing.T) {
	const elsewhere, limit = strategy.ReasonLeasedElsewhere, strategy.ReasonLimit
	fail := func(c *Case) {
		for i := range c.History[0].Ops {
			c.History[0].Ops[i].Outcome = history.Info
		}
	}
	// Each history begins with an admission of one unit at the home, under a limit of 20.
	tests := []struct {
		name, want string
		play       func(h *userHistory)
	}{
		{"both halves are used up", "", func(h *userHistory) {
			h.admit(h.us, 9)
			h.decide(h.us, 1, elsewhere)
			h.admit(h.root, 10)
			h.decide(h.root, 1, elsewhere)
			h.decide(h.root, 1, limit)
		}},
		{"both sides exceed the limit together", "limit", func(h *userHistory) {
			h.admit(h.us, 10)
			h.admit(h.root, 10)
		}},
		{"the limit is used twice in time", "", func(h *userHistory) {
			h.admit(h.root, 19)
			h.now += 2000 * ms
			h.admit(h.root, 20)
		}},
		{"the home's clock is ahead", "limit", func(h *userHistory) {
			e := h.admit(h.us, 1).effect
			e.keyEarliest, e.keyLatest = 500, 500
		}},
		{"the home denies within its half", "denials", func(h *userHistory) {
			h.admit(h.us, 7)
			h.decide(h.us, 1, elsewhere)
		}},
		{"the root denies because of the home's half", "denials", func(h *userHistory) {
			h.admit(h.us, 9)
			h.decide(h.root, 1, elsewhere)
		}},
		{"the half is not renewed in time", "denials", func(h *userHistory) {
			h.admit(h.us, 9)
			h.now += 2000 * ms
			h.decide(h.us, 1, elsewhere)
		}},
		{"the limit is not reached", "denials", func(h *userHistory) { h.decide(h.us, 1, limit) }},
		{"a lost response explains a denial", "", func(h *userHistory) {
			h.admit(h.root, 19).isUnseen = true
			h.decide(h.root, 1, limit)
		}},
		{"a recovery explains a denial", "", func(h *userHistory) {
			h.whole.Faults = []Fault{{Nemesis: "recover-backup", To: ms}}
			h.decide(h.root, 1, strategy.ReasonRecovering)
		}},
		{"a recovery hold does not end", "denials", func(h *userHistory) {
			h.whole.Faults = []Fault{{Nemesis: "recover-backup", To: ms}}
			h.now = h.now.Add(recoveryAftermath)
			h.decide(h.root, 1, strategy.ReasonRecovering)
		}},
		{"the home serves without the root", "", func(h *userHistory) {
			fail(h.root)
			h.sendLightly(h.us, h.us)
		}},
		{"the home fails without the root", "service", func(h *userHistory) {
			fail(h.root)
			h.sendLightly(h.us, nil)
		}},
		{"the home is down", "", func(h *userHistory) {
			fail(h.us)
			h.sendLightly(h.us, nil)
		}},
		{"the root serves a user who has moved", "", func(h *userHistory) {
			fail(h.us)
			h.sendLightly(h.eu, h.root)
		}},
		{"nobody serves a user who has moved", "service", func(h *userHistory) {
			fail(h.us)
			h.sendLightly(h.eu, nil)
		}},
		{"the user has moved to a region that is cut off", "", func(h *userHistory) {
			h.whole.Faults = []Fault{{Nemesis: "wan-cut", To: history.Never}}
			h.sendLightly(h.eu, nil)
		}},
		{"the root decides nearly everything", "service-shortfall", func(h *userHistory) {
			h.whole.Need.AtHome = 10
			h.sendLightly(h.us, h.root)
		}},
	}
	checkers := map[string]func(*Case, map[history.Budget][]*userRequest, *problems){
		"limit": userLimits, "denials": userDenials, "service": userService,
	}
	bucket := policy.Policy{Name: "even", Rate: strategy.Params{Name: strategy.GCRA, Limit: 10, Period: 1000, Burst: 20}}
	for _, of := range []policy.Policy{limitPolicy("fixed", 20, 2000), bucket} {
		for _, tt := range tests {
			t.Run(of.Name+"/"+tt.name, func(t *testing.T) {
				h := newUserHistory(of)
				h.admit(h.us, 1)
				tt.play(h)
				var failed []string
				for _, name := range sortedKeys(checkers) {
					var p problems
					checkers[name](h.whole, map[history.Budget][]*userRequest{{Policy: of.Name}: h.requests}, &p)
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
