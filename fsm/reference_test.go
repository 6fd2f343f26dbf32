package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A reference is a simple, slow implementation of the state machine. Its maps only grow, it
// recomputes every sum, and it never removes a record.
//
// It cannot know which records the sweep has removed so far. That is visible in four ways: which
// sessions have ended, which holders are written off,
// how many keys are counted, and where windows may start. For those it
// consults the machine under test, and checks that some sweep could have led to that state.
type reference struct {
	now      clock.Millis
	settings Settings
	sessions map[string]*refSession
	holders  escrow.HolderID
	policies map[string]*refPolicy
	version  uint64
	ledgers  map[string]*refLedger // by policy and key
}

type refSession struct {
	incarnation uint64
	replaced    []uint64
	holder      escrow.HolderID
	seq         uint64
	seen        clock.Millis
}

type refPolicy struct {
	policy.Policy
	deleted bool
	since   clock.Millis
	odd     bool // a clock step extended a window, or the cadence changed
}

type refLedger struct {
	window         escrow.Window
	maxLeaseTTL    clock.Millis // the maximum lease TTL; 0 once the window is revoked
	capacity, peak escrow.Credits
	holders        map[escrow.HolderID]*escrow.Allotment
	expect         map[escrow.HolderID]escrow.Credits
	past           escrow.Outlook // the previous window's outlook
	leaseEnds      map[escrow.HolderID]clock.Millis
	// writtenOff is what the holders had been granted and had not returned when they were written off.
	writtenOff escrow.Credits
	// lost has the accounts of those holders.
	lost map[escrow.HolderID]*escrow.Allotment
}

func newReference(s Settings) *reference {
	return &reference{
		settings: s, holders: 1,
		sessions: map[string]*refSession{}, policies: map[string]*refPolicy{}, ledgers: map[string]*refLedger{},
	}
}

func (l *refLedger) out() (sum escrow.Credits) {
	for _, a := range l.holders {
		sum += a.Granted - a.Returned
	}
	return sum + l.writtenOff
}

// spendable reports whether any holder may still spend credits.
func (l *refLedger) spendable() bool {
	for _, a := range l.holders {
		if a.Granted > a.Returned+a.Used {
			return true
		}
	}
	return false
}

// revoke revokes the current windows of a policy: they end once no holder can spend their credits.
func (r *reference) revoke(policy string) {
	for name, l := range r.ledgers {
		if name[:2] != policy || l.maxLeaseTTL == 0 || r.now >= l.window.End {
			continue
		}
		if l.spendable() {
			l.window.End = min(l.window.End, r.now+l.maxLeaseTTL+1)
		} else {
			l.window.End = min(l.window.End, max(r.now, l.window.Start+1))
		}
		l.maxLeaseTTL = 0
	}
}

func (l *refLedger) left() escrow.Credits { return max(0, l.capacity-l.out()) }

// apply executes one command. m is the machine under test, before it executes the command.
func (r *reference) apply(m *Machine, stamp clock.Millis, c Command) (Result, error) {
	if err := r.followWriteOffs(m); err != nil {
		return Result{}, err
	}
	r.now = max(r.now, stamp)
	switch c := c.(type) {
	case Step:
		r.step(c.To)
	case Policies:
		return r.change(m, c), nil
	case *Exchange:
		res, err := r.exchange(m, c)
		if res.Err != nil {
			r.settleWrittenOff(c)
		}
		return res, err
	}
	return Result{}, nil
}

// followWriteOffs removes the holders that the machine's sweep has written off, and checks that it was entitled to.
func (r *reference) followWriteOffs(m *Machine) error {
	for b := range m.Freeze().Budgets {
		l := r.ledgers[b.Policy+"/"+b.Key]
		if l == nil || l.window.Start != b.Window.Start {
			continue
		}
		for h, a := range l.holders {
			if slices.ContainsFunc(b.Holders, func(x HolderState) bool { return x.Holder == h }) {
				continue
			}
			if m.sessions.isCurrent(h) || m.now < l.leaseEnds[h] || a.Unspent() <= 0 {
				return fmt.Errorf("holder %d with %+v and a lease until %d is written off at %d", h, *a, l.leaseEnds[h], m.now)
			}
			l.writtenOff += a.Granted - a.Returned
			if l.lost == nil {
				l.lost = map[escrow.HolderID]*escrow.Allotment{}
			}
			l.lost[h] = a
			delete(l.holders, h)
			delete(l.expect, h)
		}
	}
	return nil
}

// settleWrittenOff frees the credits that a written-off holder returns in x, an exchange that was refused.
func (r *reference) settleWrittenOff(x *Exchange) {
	for _, q := range x.Leases {
		l := r.ledgers[q.Policy+"/"+q.Key]
		if l == nil || r.policies[q.Policy].deleted || l.window.Start != q.Window || r.now >= l.window.End {
			continue
		}
		if a := l.lost[x.Session]; a != nil && max(a.Used, q.Used)+max(a.Returned, q.Returned) <= a.Granted {
			l.writtenOff -= max(0, q.Returned-a.Returned)
			a.Used, a.Returned = max(a.Used, q.Used), max(a.Returned, q.Returned)
		}
	}
}

func (r *reference) step(to clock.Millis) {
	if to <= r.now {
		return
	}
	for name, l := range r.ledgers {
		for h, end := range l.leaseEnds {
			if end > r.now {
				l.leaseEnds[h] += to - r.now
			}
		}
		if l.out() > l.writtenOff && r.now < l.window.End {
			left := l.window.End - r.now
			if l.maxLeaseTTL > 0 {
				left = min(left, l.maxLeaseTTL)
			}
			if to+left > l.window.End {
				l.window.End = to + left
				r.policies[name[:2]].odd = true
			}
		}
	}
	for _, s := range r.sessions {
		s.seen += to - r.now
	}
	r.now = to
}

func (r *reference) change(m *Machine, c Policies) Result {
	if c.ExpectVersion != 0 && c.ExpectVersion != r.version {
		return Result{Err: ErrVersion}
	}
	named := map[string]bool{}
	for _, p := range c.Put {
		if named[p.Name] {
			return Result{Err: &FieldError{}}
		}
		named[p.Name] = true
	}
	for _, n := range c.Delete {
		if p := r.policies[n]; p == nil || p.deleted {
			return Result{Err: ErrUnknownPolicy}
		}
		if named[n] {
			return Result{Err: &FieldError{}}
		}
		named[n] = true
	}
	changed := false
	for _, p := range c.Put {
		old := r.policies[p.Name]
		switch {
		case old == nil:
			r.policies[p.Name] = &refPolicy{Policy: p}
		case m.lookUpPolicy([]byte(p.Name)) == nil: // deleted, and removed by the sweep
			r.policies[p.Name] = &refPolicy{Policy: p, odd: true}
		case old.Policy.Equal(p) && !old.deleted:
			continue
		default:
			if old.Cadence != p.Cadence {
				r.revoke(p.Name)
			}
			if old.deleted || old.Cadence != p.Cadence {
				old.since, old.odd = r.now, true
			}
			old.Policy, old.deleted = p, false
		}
		changed = true
	}
	for _, n := range c.Delete {
		r.revoke(n)
		r.policies[n].deleted = true
		changed = true
	}
	if changed {
		r.version++
	}
	return Result{Version: r.version}
}

func (r *reference) exchange(m *Machine, x *Exchange) (Result, error) {
	s := r.sessions[x.EdgeID]
	if s != nil && cow.Get(m.sessions.edges, []byte(x.EdgeID)) == nil {
		if m.now-s.seen <= r.settings.SessionIdle {
			return Result{}, fmt.Errorf("the session of %s ended after %d ms", x.EdgeID, m.now-s.seen)
		}
		s = nil
	}
	switch {
	case s == nil && x.Session != 0:
		return Result{Err: ErrSession}, nil
	case s == nil:
		s = &refSession{incarnation: x.Incarnation, holder: r.holders}
		r.holders++
		r.sessions[x.EdgeID] = s
	}
	if s.incarnation != x.Incarnation {
		for i, old := range s.replaced {
			if old == x.Incarnation && i >= len(s.replaced)-len(session{}.replaced) {
				return Result{Err: ErrReplaced}, nil
			}
		}
		if x.Session != 0 {
			return Result{Err: ErrSession}, nil
		}
		s.replaced = append(s.replaced, s.incarnation)
		s.incarnation, s.holder, s.seq = x.Incarnation, r.holders, 0
		r.holders++
	}
	if x.Session != 0 && x.Session != s.holder {
		return Result{Err: ErrSession}, nil
	}
	newest := x.Seq >= s.seq
	s.seq, s.seen = max(s.seq, x.Seq), r.now
	res := Result{Session: s.holder}
	keys := map[string]int64{} // budgets that this exchange created, by policy
	for _, a := range x.Leases {
		resp, err := r.settle(m, s.holder, newest, !newest, a, keys)
		if err != nil {
			return Result{}, fmt.Errorf("%s/%s: %w", a.Policy, a.Key, err)
		}
		res.Leases = append(res.Leases, resp)
	}
	return res, nil
}
