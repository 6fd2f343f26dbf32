package fsm

import (
	"errors"
	"fmt"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A generator produces random commands that are likely to exercise the current state of a machine.
// It uses edges with valid, outdated and stolen sessions, totals close to those in the ledger, few
// keys, short windows and tight size limits.
type generator struct {
	t     *rapid.T
	m     *Machine
	now   clock.Millis // stamp of the next entry
	edges [4]generatorEdge

	wide           bool // also generate all kinds of policies, and commands other than exchanges
	queues         bool // also generate tickets, sequences, references and reservations, which an Image cannot represent
	noSketches     bool // generate no policy with a sketch, which an Image cannot represent
	leases         []string
	reservationIDs []string
	idempotents    []*Idempotent
	undoable       []Command
	// epochs has the epoch of each of the two sequences.
	epochs [2]uint64
}

type generatorEdge struct {
	incarnation uint64
	session     escrow.HolderID
	seq         uint64
}

func newGenerator(t *rapid.T, m *Machine) *generator {
	s := &generator{t: t, m: m, now: 1000}
	for i := range s.edges {
		s.edges[i].incarnation = 1
	}
	return s
}

// tightSettings returns settings whose size limits the generated commands reach.
func tightSettings() Settings {
	return Settings{
		Rates: clock.DefaultRates(), MaxLeaseTTL: 40, SessionIdle: 400,
		MaxStateBytes: 32 << 10, MaxHolders: 3, MaxAudits: 4, MaxAuditBytes: 4000,
	}
}

// roomySettings returns tightSettings with a maximum state size that the generated commands do not reach.
func roomySettings() Settings {
	s := tightSettings()
	s.MaxStateBytes = 16 << 20
	return s
}

// one draws an index below n; smaller ones are simpler.
func (s *generator) one(label string, n int) int { return rapid.IntRange(0, n-1).Draw(s.t, label) }

func pick[T any](s *generator, label string, list ...T) T { return list[s.one(label, len(list))] }

// command advances the time and generates the next command. It may return nil, for an entry without
// commands.
func (s *generator) command() Command {
	s.now = max(s.now, s.m.now) + pick[clock.Millis](s, "pause", 0, 0, 0, 1, 2, 5, 20, 50, 100, 700)
	if s.wide && s.one("request", 2) == 1 {
		return s.maybeIdempotent(s.request())
	}
	switch s.one("kind", 20) {
	default:
		return s.exchange()
	case 16, 17:
		return s.policies()
	case 18:
		return nil
	case 19:
		return Step{To: s.m.now + pick[clock.Millis](s, "step", 1, 0, 7, 60, 300, 5000)}
	}
}

// stamp returns the stamp of the next entry. It sometimes simulates a leader whose clock lags.
func (s *generator) stamp() clock.Millis {
	return max(0, s.now-pick[clock.Millis](s, "lag", 0, 0, 0, 0, 3, 700))
}

func (s *generator) exchange() *Exchange {
	i := pick(s, "edge", 0, 0, 0, 0, 1, 1, 2, 2, 3)
	e := &s.edges[i]
	x := &Exchange{EdgeID: fmt.Sprintf("e%d", i)}
	switch s.one("hello", 15) {
	default: // the next exchange of a running edge
		e.seq++
	case 12: // a new process
		*e = generatorEdge{incarnation: e.incarnation + 1, seq: 1}
	case 13: // a process that lost its session
		e.session = 0
		e.seq++
	case 14: // the same sequence number again
	}
	x.Incarnation, x.Session, x.Seq = e.incarnation, e.session, max(1, e.seq)
	switch s.one("odd", 15) {
	case 12: // a message from an earlier incarnation
		x.Incarnation = max(1, e.incarnation-min(e.incarnation, uint64(s.one("ago", 7))))
	case 13: // another edge's session
		x.Session = escrow.HolderID(s.one("session", int(s.m.nextHolder)+1))
	case 14: // a delayed message
		x.Seq = uint64(s.one("late", int(x.Seq)) + 1)
	}
	for range 1 + s.one("asks", 3) {
		x.Leases = append(x.Leases, s.ask(x.Session))
	}
	return x
}

func (s *generator) ask(h escrow.HolderID) LeaseRequest {
	a := LeaseRequest{
		Policy: pick(s, "policy", "p0", "p0", "p0", "p0", "p1", "p1", "p2", "nobody"), Key: pick(s, "key", "k0", "k0", "k0", "k1", "k2"),
	}
	var have escrow.Allotment
	if p := s.m.lookUpPolicy([]byte(a.Policy)); p != nil {
		if b := cow.Get(s.m.ledgers.budgets, s.m.tableKey(p.id, []byte(a.Key))); b != nil {
			a.Window = b.Window().Start
			have, _ = b.AllotmentOf(h)
		}
	}
	near := func(label string, n escrow.Credits) escrow.Credits {
		return min(max(0, n+escrow.Credits(pick(s, label, 0, 0, 0, 1, 10, -1))), escrow.MaxCredits)
	}
	switch s.one("window", 16) {
	case 13:
		a.Window = max(0, a.Window-clock.Millis(s.one("before", 200)))
	case 14:
		a.Window += clock.Millis(s.one("after", 200))
	case 15:
		a.Window = 0
	}
	if a.Window > 0 {
		a.Used = near("used", have.Used)
		a.Returned = near("returned", have.Returned)
	}
	a.Need = min(pick(s, "need", have.Granted, have.Granted+1, have.Granted+20, 0, 1, 300), escrow.MaxCredits)
	a.Want = min(a.Need+pick[escrow.Credits](s, "want", 0, 1, 50, 1000), escrow.MaxCredits)
	a.Expect = pick[escrow.Credits](s, "expect", 0, 0, 7, 150, 1, escrow.MaxCredits)
	a.TypicalCost = pick[escrow.Credits](s, "typical cost", 0, 0, 2, escrow.MaxCredits)
	a.Unrecoverable = pick[escrow.Credits](s, "unrecoverable", 0, 0, 0, 20, escrow.MaxCredits)
	return a
}

// policies draws a change: mostly of one policy, and now and then a deletion.
func (s *generator) policies() Policies {
	var c Policies
	for i := range 1 + s.one("changes", 2) {
		name := fmt.Sprintf("p%d", (i+s.one("name", 3))%3)
		if s.one("delete", 4) == 3 {
			c.Delete = append(c.Delete, name)
		} else {
			c.Put = append(c.Put, s.policy(name))
		}
	}
	c.ExpectVersion = pick(s, "expect", 0, 0, 0, s.m.policyVersion, 1)
	return c
}

// generatorPeriods are lengths of windows.
var generatorPeriods = []clock.Millis{100, 10, 30, 1000, 1}

func (s *generator) policy(name string) policy.Policy {
	p := fixed(name, pick[escrow.Credits](s, "limit", 100, 50, 200, 1, escrow.MaxCredits), pick(s, "period", generatorPeriods...))
	if s.one("calendar", 6) == 5 {
		p.Strategy, p.Cadence = policy.FixedWindow, escrow.Cadence{Kind: escrow.CalendarDay}
	}
	p.MaxKeys = pick(s, "maxKeys", 1000, 3, 1)
	if s.wide {
		s.widen(&p)
	}
	p.OnMaxKeys = pick(s, "onMaxKeys", policy.Sketch, policy.Sketch, policy.Deny, policy.Allow)
	if s.noSketches && p.OnMaxKeys == policy.Sketch || p.IsBalance() {
		p.OnMaxKeys = policy.Deny
	}
	journaled := p
	journaled.Journal, journaled.OnMaxKeys = true, policy.Deny
	if s.queues && journaled.Validate() == nil && s.one("journal", 2) == 1 {
		return journaled
	}
	if !s.wide && p.Cadence.Kind.IsCalendar() { // Otherwise it would not be leased. A wide generator has shapes with and without leases.
		p.FleetLeases = true
	}
	return p
}

// initialPolicies generates the initial policies.
func (s *generator) initialPolicies() Policies {
	return Policies{Put: []policy.Policy{s.policy("p0"), s.policy("p1"), s.policy("p2")}}
}

// observeResult records the session or the lease ID in a result, for use in later commands.
func (s *generator) observeResult(c Command, r Result) {
	if o, ok := c.(*Idempotent); ok {
		s.idempotents = append(s.idempotents, o)
	}
	if e, ok := errors.AsType[*EpochError](r.Err); ok {
		if b, ok := c.(*OnBehalf); ok {
			c = b.Command
		}
		s.epochs[c.(*Sequenced).Batch.Sequence[0]] = e.Current
	}
	if r.Reservation != nil {
		s.reservationIDs = append(s.reservationIDs, r.Reservation.ID)
	}
	if r.Admission != nil && r.Admission.LeaseID != "" {
		s.leases = append(s.leases, r.Admission.LeaseID)
	}
	if x, ok := c.(*Exchange); ok && r.Err == nil {
		e := &s.edges[x.EdgeID[1]-'0']
		if e.incarnation == x.Incarnation && s.one("lost", 5) > 0 {
			e.session = r.Session
		}
	}
}
