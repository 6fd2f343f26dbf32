package recovery

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// An edge follows package edge in what it takes from a response and says in a request.
type edge struct {
	identity
	Knew      int64 // highest generation of the cluster that it learned of
	GrantedIn int64 // generation of the cluster that granted what it holds
	Held      escrow.Holding
	Until     int64 // real time at which the lease ends
	Request   request
	Answer    responseMessage
}

// An identity is an escrow.Holder of the one cluster, as plain values.
type identity struct{ Generation, Incarnation, Session, Seq int64 }

func (h identity) holder() escrow.Holder {
	return escrow.Holder{
		Owner:       "c",
		Generation:  uint64(h.Generation),
		Incarnation: uint64(h.Incarnation),
		Session:     escrow.HolderID(h.Session),
		Seq:         uint64(h.Seq),
	}
}

func (h *identity) become(x escrow.Holder) {
	*h = identity{int64(x.Generation), int64(x.Incarnation), int64(x.Session), int64(x.Seq)}
}

// A request is an exchange about the budget.
type request struct {
	identity
	escrow.LeaseRequest
	Sent int64
}

// A responseMessage is what came of a request.
type responseMessage struct {
	identity
	escrow.LeaseResponse
	Report escrow.Report // that it answers
	Sent   int64
	Ended  bool  // the session did
	Other  int64 // the cluster has this generation; 0 if it is the one that was named
}

func (e *edge) lease() *escrow.Lease {
	return escrow.NewLease(e.Held, clock.Nanos(e.Until)*clock.NanosPerMilli)
}

func (e *edge) store(l *escrow.Lease, until int64) { e.Held, e.Until = l.Holding(), until }

// wants reports whether the edge has something to ask, and does not wait for an
// answer. It gives up waiting when time has passed. The second edge comes after the recovery:
// before it, it would do nothing that the first does not.
func (e *edge) wants(s *state) bool {
	if e == &s.Edges[1] && !s.Lost {
		return false
	}
	waits := e.Request.Seq > 0 && e.Request.Sent == s.real() || e.Answer.Seq > 0
	return !waits && (e.Held.Unspent() == 0 || s.real() >= e.Until)
}

func (e *edge) sendRequest(s *state) {
	e.Seq++
	e.Request = request{e.identity, e.Held.Request(1, 1), s.real()}
}

// serve has a cluster serve the request of an edge, which may arrive again.
func (s *state) serve(i int, by *owner) error {
	e := &s.Edges[i]
	q := &e.Request
	res, err := s.w.apply(by, s.clock(), &fsm.Exchange{
		EdgeID: names[i], Incarnation: uint64(q.Incarnation), Session: escrow.HolderID(q.Session), Seq: uint64(q.identity.Seq),
		Generation: uint64(q.Generation),
		Leases: []fsm.LeaseRequest{
			{
				Policy:   policyName,
				Key:      budgetKey,
				Window:   q.LeaseRequest.Window,
				Used:     q.Used,
				Returned: q.Returned,
				Need:     q.Need,
				Want:     q.Want,
			},
		},
	})
	if err != nil {
		return err
	}
	a := responseMessage{identity: q.identity, Report: q.Report, Sent: q.Sent}
	if other, ok := errors.AsType[*fsm.GenerationError](res.Err); ok {
		a.Other = int64(other.Current)
	} else if res.Err != nil {
		a.Ended = true
	} else if has := res.Leases[0]; has.Err != nil {
		return fmt.Errorf("an honest ask: %w", has.Err)
	} else {
		a.Generation, a.Session = int64(by.Recovery.Generation), int64(res.Session)
		a.LeaseResponse = escrow.LeaseResponse{
			Window:  has.Window,
			Now:     clock.Millis(by.Now),
			Granted: has.Granted,
			TTL:     has.TTL,
			Limit:   has.Limit,
			Left:    has.Left,
		}
	}
	e.Request, e.Answer = request{}, a
	return nil
}

// receive has an edge receive the newest response.
func (s *state) receive(i int) {
	e := &s.Edges[i]
	a := e.Answer
	e.Answer = responseMessage{}
	e.Knew = max(e.Knew, a.Generation, a.Other)
	h := e.holder()
	switch {
	case a.Other != 0:
		s.news(i, &a)
	case a.Incarnation != e.Incarnation:
	case a.Ended:
		e.startOver(h)
	case h.Apply(a.holder()) == nil && a.ValidFor(a.Report):
		e.become(h)
		l := e.lease().Apply(a.LeaseResponse, clock.Nanos(a.Sent)*clock.NanosPerMilli, clock.Rates{})
		if l == nil {
			return
		}
		e.GrantedIn = a.Generation
		e.store(l, int64(l.Deadline()/clock.NanosPerMilli))
	}
}

// news has an edge learn that the cluster has another generation.
func (s *state) news(i int, a *responseMessage) {
	e := &s.Edges[i]
	h := e.holder()
	if s.w.Rule == AnyGeneration && a.Incarnation == e.Incarnation && a.Other != e.Generation {
		h.Generation = uint64(a.Other)
	} else if !h.AdvanceGeneration(uint64(a.Other)) {
		return
	}
	e.startOver(h)
}

func (e *edge) startOver(h escrow.Holder) {
	h.StartOver(h.Incarnation + 1)
	e.become(h)
	e.Held, e.Until = escrow.Holding{}, 0
}

func (e *edge) String() string {
	text := fmt.Sprintf("knows %d", e.Generation)
	if e.Held.Granted > 0 {
		text += fmt.Sprintf(", has %d/%d of %d until %d", e.Held.Granted, e.Held.Used, e.GrantedIn, e.Until)
	}
	if e.Request.Seq > 0 {
		text += " ?"
	}
	if a := &e.Answer; a.Other > 0 {
		text += fmt.Sprintf(" !generation %d", a.Other)
	} else if a.Seq > 0 {
		text += fmt.Sprintf(" !%d", a.Granted)
	}
	return text
}
