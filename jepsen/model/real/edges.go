package real

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// An edge is a process that spends, what the state machine knows about it, and
// its messages under way.
//
// Holders are numbered within the edge: 1 is that of its session in the state
// machine, larger ones are what it had before, 0 is none.
type edge struct {
	escrow.Holder // without Seq, since it may receive the responses to all that it asked
	lease         lease
	promised      escrow.Credits // ReportFirst: reported as returned, not yet taken away
	closed        bool           // it has sent its last request, which asks to leave the ledger

	record    record
	allotment escrow.Allotment    // of the record's holder in the newest window
	status    escrow.HolderStatus // of that holder
	leaseEnd  clock.Millis        // of that holder; kept only if sessions can end
	known     bool                // the ledger has one for that holder

	link[request, responseMessage] // requests by incarnation and number, responses in order of their fields
}

// A lease is an escrow.Lease as plain values, which wake brings to life. Readings
// are taken at ticks only, so a deadline may be that of the first tick that is not
// before it. Of the window it knows only the start.
type lease struct {
	escrow.Holding
	until int // first tick at which it admits nothing; 0 if that has passed
}

// A request is an exchange about the one budget.
type request struct {
	escrow.Holder
	escrow.LeaseRequest
	sent  int // tick
	leave bool
	more  escrow.Credits // Increments: by how much the grant is to grow
}

// A responseMessage is what came of a request.
type responseMessage struct {
	refused bool // the session is not current
	session escrow.HolderID
	window  clock.Millis // its start
	granted escrow.Credits
	// Until which tick, exclusive, the credits may be spent if it is received before:
	// that of the deadline that escrow.Lease makes of the ttl and the sending. 0 if
	// that has passed.
	until int
	back  bool         // the owner wants back what is not spent
	ttl   clock.Millis // LateReading: which needs it at the hearing
}

// wake returns the edge's real lease, nil before its first response.
func (r *leases) wake(i int) *escrow.Lease {
	l := &r.edges[i].lease
	if l.Window.Start == 0 {
		return nil
	}
	return escrow.NewLease(l.Holding, r.w.reading(r.fast[i], l.until))
}

// store takes over what became of the real lease.
func (r *leases) store(i int, real *escrow.Lease) {
	until := 0
	for until <= r.last && !real.Expired(r.w.reading(r.fast[i], until)) {
		until++
	}
	r.edges[i].lease = lease{real.Holding(), until}
}

// sendRequest sends a request with the totals as they are, for a grant that leaves so
// many credits to spend.
//
// A limit that is not above the owner's floor is leased only to requests that are exempt from the floor,
// as those for a fixed batch are. Under a larger limit, the requests are subject to the owner's caps.
func (r *leases) sendRequest(i int, unspent escrow.Credits, c choice) {
	e, exempt := &r.edges[i], unspent
	if r.w.Limit > escrow.FloorRequests {
		exempt = 0
	}
	h := e.lease.Holding
	h.Returned += e.promised
	q := request{Holder: e.Holder, LeaseRequest: h.Request(exempt, unspent), sent: r.tick, leave: e.closed}
	q.Seq = r.nextSeq(i)
	if r.w.Rule == Increments {
		q.more = max(0, q.Want-h.Granted)
	}
	e.send(q, c)
}

// nextSeq returns a number above all that are under way or known.
func (r *leases) nextSeq(i int) uint64 {
	e, newest := &r.edges[i], uint64(0)
	if e.record.incarnation == e.Incarnation {
		newest = e.record.seq
	}
	r.asks(i, func(q *request) {
		if q.Incarnation == e.Incarnation {
			newest = max(newest, q.Seq)
		}
	})
	return newest + 1
}

// receive takes over a response.
func (r *leases) receive(i int, c choice) error {
	e := &r.edges[i]
	a := e.receive(c)
	if a.refused {
		r.startOver(e)
		return nil
	}
	if e.Apply(escrow.Holder{Owner: "world", Incarnation: e.Incarnation, Session: a.session}) != nil {
		return nil
	}
	held, granted, until := r.wake(i), a.granted, a.until
	switch same := a.window == e.lease.Window.Start; {
	case r.w.Rule == LateReading:
		until = r.until(i, r.tick, a.ttl)
	case r.w.Rule == Increments && same:
		granted += e.lease.Granted
	case r.w.Rule == RollBack && !same:
		held = nil
	}
	l := held.Apply(escrow.LeaseResponse{Window: escrow.Window{Start: a.window}, Granted: granted}, r.w.reading(r.fast[i], until),
		r.w.rates())
	if l == nil {
		return nil
	}
	if e.promised > 0 {
		l.Return(e.promised)
		e.promised = 0
	}
	if a.back {
		l.Return(l.Left())
	}
	before := e.lease
	r.store(i, l)
	if r.w.Rule == KeptDeadline && before.Window.Start == e.lease.Window.Start {
		e.lease.until = max(before.until, e.lease.until)
	}
	return r.checkHolding(e)
}

// checkHolding reports whether an edge assumes that it was granted more than
// it was.
func (r *leases) checkHolding(e *edge) error {
	if r.w.Rule == ForgetUsed || e.Session != e.record.holder || !r.open || e.lease.Window.Start != r.window.Start {
		return nil
	}
	if e.lease.Granted > e.allotment.Granted {
		return fmt.Errorf("G3: the edge counts %d granted, the owner %d", e.lease.Granted, e.allotment.Granted)
	}
	return nil
}

// startOver has an edge whose session ended, or whose name was taken, drop its
// lease and begin a new session as a new holder. It listens no more to what it
// asked before. A crash does the same.
func (r *leases) startOver(e *edge) {
	next := e.Incarnation + 1
	if r.w.Rule == SameIncarnation {
		next = e.Incarnation
	}
	e.StartOver(next)
	e.lease, e.promised = lease{}, 0
	e.responses = e.responses[:0]
}

// canSpend reports whether the lease admits a unit now.
func (r *leases) canSpend(i int) bool {
	l := &r.edges[i].lease
	return l.Unspent() > 0 && r.tick < l.until
}

// spend admits a unit, and reports if that breaks a promise.
func (r *leases) spend(i int) error {
	l := r.wake(i)
	if !l.Spend(r.w.reading(r.fast[i], r.tick), 1) {
		return errors.New("a live lease admits nothing")
	}
	r.store(i, l)
	return r.admit(r.state, r.edges[i].lease.Window.Start)
}

// returnCredits takes a unit away from what may be spent. It is reported with the next
// ask.
func (r *leases) returnCredits(i int) {
	e := &r.edges[i]
	if r.w.Rule == ReportFirst {
		e.promised++
		return
	}
	l := r.wake(i)
	l.Return(1)
	before := e.lease.until
	r.store(i, l)
	if r.w.Rule == KeptDeadline {
		e.lease.until = before
	}
}
