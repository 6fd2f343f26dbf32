package check

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

const publicPolicies = `version: 2
policies:
  even: { strategy: gcra, limit: 10, period: 1s, burst: 3 }
  fed: { strategy: fixedWindow, limit: 50, period: 1s, leasing: { batch: 10 }, fleetLeases: true, failOpen: false }
  meter: { limit: 100, period: 1m, overdraft: true }
  other: { limit: 100, period: 1m, overdraft: true }
  part: { limit: 50, period: 1m, overdraft: true, counter: meter }
  leased: { strategy: fixedWindow, limit: 20, period: 1s, leasing: { batch: 8 } }
  narrow: { concurrency: { limit: 2 } }
`

func commandOf(c *history.Public) fsm.Command {
	switch c.Method {
	case history.Check, history.CheckMany:
		return fsm.NewCheck(c.Policy, c.Amount, c.Keys...)
	case history.Debit:
		return fsm.NewDebit(c.Policy, c.Keys[0], c.Amount)
	case history.Reserve:
		return &fsm.FleetLease{Policy: c.Policy, Key: c.Keys[0], Wants: c.Amount}
	case history.Admit:
		return &fsm.Admit{Policy: c.Policy, Key: c.Keys[0]}
	case history.Release:
		return &fsm.Release{LeaseID: c.Keys[0], Dropped: c.Dropped}
	case history.Heartbeat:
		return &fsm.Heartbeat{LeaseIDs: c.Keys}
	}
	return nil
}

// call makes a call that is answered within 3 ms.
func (s *fixture) call(name string, m history.Method, policyName string, amount int64, keys ...string) *history.Op {
	s.Helper()
	c := s.client(name, history.RolePublic)
	call := &history.Public{Method: m, Policy: policyName, Keys: keys, Amount: amount}
	o := history.Op{
		Client: name, Call: history.Call{Op: int64(len(c.Ops) + 1), At: s.at, Kind: history.KindPublic, Public: call}, Outcome: history.OK,
	}
	s.at += ms
	if m == history.Peek {
		d, err := s.machine.Peek(policyName, keys[0], policy.Requested{}, s.clock())
		if err != nil {
			s.Fatal(err)
		}
		o.PublicReply = &history.PublicReply{Index: s.index, Clock: s.clock(), Decisions: []strategy.Decision{d}}
	} else {
		out := s.entry(commandOf(call))
		if out.Results[0].Err != nil {
			s.Fatal(out.Results[0].Err)
		}
		r := replyOf(&publicEffect{result: out.Results[0]})
		r.Index, r.Clock = out.Index, out.Now
		r.Decisions = slices.Clone(r.Decisions)
		o.PublicReply = &r
	}
	s.at += ms
	o.Ended = s.at
	s.at += ms
	c.Ops = append(c.Ops, o)
	return &c.Ops[len(c.Ops)-1]
}

// debitWithRetry makes a debit with an idempotency key, whose first response is lost.
func (s *fixture) debitWithRetry(name, policy string, tokens int64) {
	s.Helper()
	c := s.client(name, history.RolePublic)
	o := history.Op{Client: name, Outcome: history.OK,
		Call: history.Call{Op: int64(len(c.Ops) + 1), At: s.at, Kind: history.KindPublic, Public: &history.Public{
			Method: history.Debit, Policy: policy, Keys: []string{"a"}, Amount: tokens, IdempotencyKey: "x",
		}}}
	s.at += ms
	first := s.entry(&fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: commandOf(o.Public)})
	s.at += ms
	again := s.entry(&fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: commandOf(o.Public)})
	r := replyOf(&publicEffect{result: again.Results[0]})
	r.Index, r.Clock, r.Decisions = first.Index, first.Now, slices.Clone(r.Decisions)
	s.at += ms
	o.PublicReply, o.Ended = &r, s.at
	s.at += ms
	c.Ops = append(c.Ops, o)
}

// Under one idempotency key, only denials and one admission after a denial that was the answer need no call of their own.
func TestAttemptsAfterADenial(t *testing.T) {
	denied := make(deniedKeys)
	for i, tt := range []struct {
		key                       byte
		isAllowed, isAnswer, want bool
	}{
		{1, false, false, true}, {1, false, true, true}, {1, false, false, true}, {1, true, false, true}, {1, true, false, false},
		{2, false, false, true}, {2, true, false, false},
	} {
		e := &publicEffect{idempotencyKey: &fsm.IdempotencyKey{tt.key}}
		e.result.Decisions = []strategy.Decision{{Allowed: tt.isAllowed}}
		if got := denied.explain(e, tt.isAnswer); got != tt.want {
			t.Errorf("attempt %d, %+v: got %v", i, tt, got)
		}
	}
}

// local records a check that a node decided now.
func (s *fixture) local(policy string, amount int64, d strategy.Decision) {
	c := s.client("local", history.RolePublic)
	c.Ops = append(c.Ops, history.Op{
		Client: "local", Call: history.Call{Op: int64(len(c.Ops) + 1), At: s.at, Kind: history.KindPublic, Public: &history.Public{
			Method: history.Check, Policy: policy, Keys: []string{"a"}, Amount: amount,
		}},
		Outcome: history.OK, Ended: s.at + ms, PublicReply: &history.PublicReply{Local: true, Decisions: []strategy.Decision{d}},
	})
	s.at += 2 * ms
}

// hold records that a client took a slot for its own.
func (s *fixture) hold(name, lease string, first, last history.Time) {
	c := s.client(name, history.RolePublic)
	c.Held = append(c.Held, history.SlotHold{Policy: "narrow", Lease: lease, First: first, Last: last})
}

// A publicPlay is a play in which clients call the public contract, too. One
// client makes each kind of call.
type publicPlay struct {
	*play
	shared history.Budget
	window escrow.Millis // of the edge in shared
	end    int64         // of the window in which a node decides
}

func newPublicPlay(t testing.TB) *publicPlay {
	p := &publicPlay{play: newPlay(t), shared: history.Budget{Policy: "hot", Key: "s"}}
	f, err := policy.Parse("test", []byte(publicPolicies))
	if err != nil {
		t.Fatal(err)
	}
	p.entry(fsm.Policies{Put: f.Policies})
	p.pass(time.Duration(1000-p.clock()%1000) * time.Millisecond) // a new window

	p.call("rate", history.Peek, "even", 1, "a")
	p.call("rate", history.Check, "even", 2, "a")
	p.call("rate", history.CheckMany, "even", 1, "a", "b", "a")
	p.call("rate", history.Peek, "even", 1, "a")

	p.call("shared", history.Check, "hot", 10, "s")
	o := p.exchange("e1", history.RoleEdge, leaseRequest(p.shared, 0, 0, 0, 40, 40))
	p.window = o.Reply.Responses[0].Start
	p.admit("e1", p.shared, p.window, 40)
	p.call("shared", history.Check, "hot", 50, "s")
	p.call("shared", history.Check, "hot", 1, "s")
	p.exchange("e1", history.RoleEdge, leaseRequest(p.shared, p.window, 40, 0, 0, 0))

	p.call("fleet", history.Reserve, "fed", 30, "a")
	p.call("fleet", history.Reserve, "fed", 30, "a")
	p.call("fleet", history.Reserve, "fed", 30, "a")

	p.call("meter", history.Debit, "meter", 60, "a")
	p.call("meter", history.Debit, "meter", 55, "a")
	p.call("meter", history.Debit, "meter", 1, "a")
	p.call("part", history.Debit, "part", 1, "a")

	p.debitWithRetry("retries", "other", 5)

	out := p.entry(&fsm.Exchange{
		EdgeID: "node:n1", Incarnation: 7, Seq: 1, Leases: []fsm.LeaseRequest{{Policy: "leased", Key: "a", Need: 8, Want: 8}},
	})
	p.end = int64(out.Results[0].Leases[0].Window.End)
	granted := int64(out.Results[0].Leases[0].Granted)
	p.local("leased", 3, strategy.Decision{Allowed: true, Limit: 20, ResetAt: p.end})
	p.local("leased", granted-4, strategy.Decision{Allowed: true, Limit: 20, ResetAt: p.end})
	p.local("leased", 1, strategy.Decision{Allowed: true, Limit: 20, ResetAt: p.end})
	p.pass(100 * time.Millisecond)

	a := p.call("slots", history.Admit, "narrow", 0, "x").PublicReply.Lease
	from := p.at
	b := p.call("slots", history.Admit, "narrow", 0, "x").PublicReply.Lease
	p.call("slots", history.Admit, "narrow", 0, "x")
	p.call("slots", history.Heartbeat, "", 0, a, b)
	p.hold("slots", b, from+3*ms, p.at)
	p.call("slots", history.Release, "", 0, b)
	c := p.call("slots", history.Admit, "narrow", 0, "x").PublicReply.Lease
	p.hold("slots", c, p.at, p.at+100*ms)
	p.hold("slots", a, from, p.at+1900*ms)
	p.pass(2100 * time.Millisecond)
	p.call("slots", history.Heartbeat, "", 0, a)
	p.call("slots", history.Heartbeat, "", 0, b)
	p.call("slots", history.Admit, "narrow", 0, "x")
	n := &p.meta.Need
	n.Public, n.PublicDenied, n.PublicLinear, n.Local, n.Slots, n.Shared = 15, 3, 6, 3, 3, 1
	return p
}

func TestGoodPublicRun(t *testing.T) {
	x := newPublicPlay(t).finish()
	if names, text := failing(t, x); len(names) > 0 {
		t.Errorf("a good run fails %q:\n%s", names, text)
	}
}

// TestNodesInAGap: a node that began to lease in a part of the log that is gone, and
// was started again there, is known from a snapshot by the credits of its holders
// alone. If the node has left the ledger, the snapshot has its usage as taken credits.
func TestNodesInAGap(t *testing.T) {
	for _, tt := range []struct {
		name   string
		more   int64 // than was granted
		leaves bool
		want   []string
	}{
		{"what was granted", 0, false, nil},
		{"one more", 1, false, []string{"P2 limits"}},
		{"what was granted to a node that has left", 0, true, nil},
		{"one more than to a node that has left", 1, true, []string{"P2 limits"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newPublicPlay(t)
			var granted int64
			for life := range uint64(2) {
				out := p.entry(&fsm.Exchange{
					EdgeID: "node:n2", Incarnation: life + 1, Seq: 1,
					Leases: []fsm.LeaseRequest{{Policy: "leased", Key: "a", Need: 4, Want: 4}},
				})
				a := &out.Results[0].Leases[0]
				granted, p.end = granted+int64(a.Granted), int64(a.Window.End)
				if tt.leaves {
					p.entry(&fsm.Exchange{
						EdgeID: "node:n2", Incarnation: life + 1, Seq: 2,
						Leases: []fsm.LeaseRequest{{Policy: "leased", Key: "a", Window: a.Window.Start, Used: a.Granted, Leave: true}},
					})
				}
			}
			s := saveSnapshot(t, p.machine, p.index)
			p.local("leased", granted+tt.more, strategy.Decision{Allowed: true, Limit: 20, ResetAt: p.end})
			p.pass(1500 * time.Millisecond)
			p.log.Snapshots = []raftlog.Snapshot{s}
			p.log.Entries = slices.Delete(p.log.Entries, 0, int(s.Index))
			n := DefaultRequirements()
			p.meta.Need = Requirements{FirstReply: n.FirstReply, CatchUp: n.CatchUp, SlowFactor: n.SlowFactor, SlowFloor: n.SlowFloor}
			x := p.finish()
			if names, text := failing(t, x); !slices.Equal(names, tt.want) {
				t.Errorf("fails %q, want %q:\n%s", names, tt.want, text)
			}
		})
	}
}

// TestBadPublicRuns spoils the good run in one way at a time.
func TestBadPublicRuns(t *testing.T) {
	for _, tt := range []struct {
		name  string
		spoil func(*publicPlay)
		want  []string
		text  string
	}{
		{"an answer that is not in the log", func(p *publicPlay) {
			p.op("fleet", 2).PublicReply.Index += 100
		}, []string{"P1 decided", "P3 order"}, "where the log does not have it"},
		{"a slot that is not in the log", func(p *publicPlay) {
			p.op("slots", 0).PublicReply.Lease = "1-00000000000000000000000000000000"
		}, []string{"P1 decided"}, "where the log does not have it"},
		{"another answer", func(p *publicPlay) {
			p.op("rate", 1).PublicReply.Decisions[0].Remaining++
		}, []string{"P1 decided", "P3 order"}, "a replay of entry"},
		{"another clock", func(p *publicPlay) {
			p.op("fleet", 0).PublicReply.Clock += 5
		}, []string{"P1 decided"}, "says that the clock was"},
		{"a peek that invents", func(p *publicPlay) {
			p.op("rate", 3).PublicReply.Decisions[0].Remaining++
		}, []string{"P1 decided", "P3 order"}, "a replay up to entry"},
		{"a peek into the past", func(p *publicPlay) {
			p.op("rate", 3).PublicReply = p.op("rate", 0).PublicReply
		}, []string{"P3 order"}, "have no order in which gcra gives their answers"},
		{"a refused call took effect", func(p *publicPlay) {
			o := p.op("fleet", 0)
			o.Outcome, o.PublicReply = history.Fail, nil
		}, []string{"P1 decided"}, "refused or never sent"},
		{"a call took effect twice", func(p *publicPlay) {
			p.entry(fsm.NewCheck("even", 1, "z"), fsm.NewCheck("even", 1, "z"))
			c := p.client("late", history.RolePublic)
			c.Began = p.at - 10*ms
			c.Ops = append(c.Ops, history.Op{
				Client: "late", Call: history.Call{
					Op: 1, At: p.at - 5*ms, Kind: history.KindPublic, Public: &history.Public{
						Method: history.Check, Policy: "even", Keys: []string{"z"}, Amount: 1,
					},
				},
				Ended: p.at, Outcome: history.Info,
			})
		}, []string{"P1 decided"}, "refused or never sent"},
		{"another answer to a repeat", func(p *publicPlay) {
			a := p.op("retries", 0).PublicReply
			other := *a
			other.Index++
			a.Other = &other
		}, []string{"P1 decided"}, "under the same idempotency key"},
		{"a key that is forgotten", func(p *publicPlay) {
			p.entry(&fsm.Idempotent{Key: fsm.IdempotencyKey{2}, Command: fsm.NewDebit("other", "a", 5)})
		}, []string{"P1 decided"}, "refused or never sent"},
		{"an effect before its call", func(p *publicPlay) {
			p.entry(fsm.NewDebit("meter", "z", 1))
			c := p.client("late", history.RolePublic)
			c.Ops = append(c.Ops, history.Op{
				Client: "late", Call: history.Call{
					Op: 1, At: p.at + 5*ms, Kind: history.KindPublic, Public: &history.Public{
						Method: history.Debit, Policy: "meter", Keys: []string{"z"}, Amount: 1,
					},
				},
				Ended: p.at + 9*ms, Outcome: history.Info,
			})
		}, []string{"P1 decided"}, "refused or never sent"},
		{"edges and checks together above the limit", func(p *publicPlay) {
			a := p.clients["e1"].Admitted
			a[len(a)-1].Units++
		}, []string{"I1 limit", "P2 limits"}, "calls were admitted 60 units and edges 41"},
		{"a meter that forgot", func(p *publicPlay) {
			p.op("meter", 1).PublicReply.Decisions[0].Remaining = 45
		}, []string{"P1 decided", "P4 debits"}, "45 remain, although debits of 60"},
		{"a meter that is overdrawn by more than a debit", func(p *publicPlay) {
			p.op("meter", 2).PublicReply.Decisions[0].Allowed = true
			p.op("meter", 0).PublicReply.Decisions[0].Limit, p.op("meter", 2).PublicReply.Decisions[0].Limit = 50, 50
		}, []string{"P1 decided", "P4 debits"}, "116 tokens were debited of 50"},
		{"a budget that is not shared", func(p *publicPlay) {
			p.op("part", 0).PublicReply.Decisions[0].Allowed = true
		}, []string{"P1 decided", "P4 debits"}, "116 tokens were debited of 50"},
		{"too many held at once", func(p *publicPlay) {
			h := p.clients["slots"].Held
			h[0].Last = h[1].First
		}, []string{"P5 slots"}, "3 slots of narrow are held at once"},
		{"a slot that came back", func(p *publicPlay) {
			o := p.call("slots", history.Heartbeat, "", 0, p.op("slots", 7).Public.Keys[0])
			o.PublicReply.Live, o.PublicReply.Reclaimed = o.PublicReply.Reclaimed, nil
		}, []string{"P1 decided", "P5 slots"}, "it was told to be reclaimed at index"},
		{"a node that admits more than it was granted", func(p *publicPlay) {
			p.op("local", 1).Public.Amount++
		}, []string{"P2 limits"}, "than they returned"},
		{"a node that admits after the end", func(p *publicPlay) {
			o := p.op("local", 2)
			o.At, o.Ended = p.at, p.at+ms
		}, []string{"P2 limits"}, "had ended, and admitted in it"},
		{"a node that admits in no window", func(p *publicPlay) {
			p.op("local", 1).PublicReply.Decisions[0].ResetAt++
		}, []string{"P2 limits"}, "which the log does not know"},
		{"a node that decides what it may not", func(p *publicPlay) {
			p.op("local", 0).Public.Policy = "even"
		}, []string{"P1 decided", "P8 central limiter"}, "which may not decide that"},
		{"nodes decided too little", func(p *publicPlay) { p.meta.Need.Local = 4 }, []string{"traffic"}, "decided by nodes"},
		{"too few calls", func(p *publicPlay) { p.meta.Need.Public = 1000 }, []string{"traffic"}, "calls of the public contract"},
		{"nothing is shared", func(p *publicPlay) { p.meta.Need.Shared = 2 }, []string{"traffic"}, "windows shared with edges"},
		{
			"too little for porcupine", func(p *publicPlay) { p.meta.Need.PublicLinear = 100 },
			[]string{"traffic"}, "too little for P3 order",
		},
		{"an answer without an index", func(p *publicPlay) { p.op("fleet", 0).PublicReply.Index = 0 }, nil, "without an index"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			p := newPublicPlay(t)
			tt.spoil(p)
			names, text := failing(t, p.finish())
			if tt.want != nil && !slices.Equal(names, tt.want) {
				t.Errorf("fails %q, want %q:\n%s", names, tt.want, text)
			}
			if !strings.Contains(text, tt.text) {
				t.Errorf("want a problem with %q, got:\n%s", tt.text, text)
			}
		})
	}
}

// TestUnknownPublicOutcomes: calls whose responses were lost are looked up in the
// log, where they may stand or not.
func TestUnknownPublicOutcomes(t *testing.T) {
	p := newPublicPlay(t)
	for _, o := range []*history.Op{p.op("rate", 1), p.op("fleet", 1), p.op("meter", 2), p.op("slots", 5)} {
		o.Outcome, o.PublicReply = history.Info, nil
	}
	gone := *p.op("meter", 2)
	gone.Op, gone.At, gone.Ended = 99, p.at, p.at+ms
	p.clients["meter"].Ops = append(p.clients["meter"].Ops, gone)
	p.meta.Need.Public = 1
	x := p.finish()
	if names, text := failing(t, x); len(names) > 0 {
		t.Errorf("fails %q:\n%s", names, text)
	}
	resolved := 0
	for o, e := range x.public.effectOf {
		if o.Outcome == history.Info && e != nil {
			resolved++
		}
	}
	if resolved != 4 {
		t.Errorf("%d calls were found in the log, want the 4 that are in it", resolved)
	}
}

// TestStepEndsWhatNobodyHolds: a step of the clock ends a window that only checks
// took from, for the commands that follow it in its entry, too. Slots stay.
func TestStepEndsWhatNobodyHolds(t *testing.T) {
	p := newPublicPlay(t)
	p.call("more", history.Check, "hot", 10, "n")
	lease := p.call("more", history.Admit, "narrow", 0, "x").PublicReply.Lease
	to, stepped := p.clock()+60_000, p.at
	take := &fsm.Exchange{
		EdgeID: "node:n1", Incarnation: 7, Seq: 2, Leases: []fsm.LeaseRequest{{Policy: "hot", Key: "n", Need: 95, Want: 95}},
	}
	if out := p.entry(fsm.Step{To: to}, take); out.Results[1].Leases[0].Granted != 95 {
		t.Fatalf("the new window grants %+v", out.Results[1].Leases[0])
	}
	p.epoch += 60_000
	if r := p.call("more", history.Heartbeat, "", 0, lease).PublicReply; len(r.Live) != 1 {
		t.Fatalf("the slot is %+v after the step", r)
	}
	p.faults = append(p.faults, Fault{Nemesis: "clock-step", From: stepped, To: p.at})
	if names, text := failing(t, p.finish()); len(names) > 0 {
		t.Errorf("fails %q:\n%s", names, text)
	}
}
