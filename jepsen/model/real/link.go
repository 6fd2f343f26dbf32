package real

import (
	"slices"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

// A link is what is under way between one client and the cluster: requests of type
// Q and responses of type A. Messages are lost in two ways: a newer one takes their
// place, or they never arrive. One that never arrives may as well stay under way to
// the end.
type link[Q, A any] struct {
	requests  []Q
	responses []A
}

// send puts a request under way.
func (l *link[Q, A]) send(q Q, c choice) {
	if c.victim > 0 {
		l.requests = slices.Delete(l.requests, c.victim-1, c.victim)
	}
	l.requests = append(l.requests, q)
}

// arrive returns the request that reaches the leader.
func (l *link[Q, A]) arrive(c choice) Q {
	q := l.requests[c.place]
	if !c.keep {
		l.requests = slices.Delete(l.requests, c.place, c.place+1)
	}
	return q
}

// reply puts a response under way.
func (l *link[Q, A]) reply(a A, c choice) {
	switch {
	case c.victim > len(l.responses):
		return
	case c.victim > 0:
		l.responses = slices.Delete(l.responses, c.victim-1, c.victim)
	}
	l.responses = append(l.responses, a)
}

// receive returns the response that reaches the client.
func (l *link[Q, A]) receive(c choice) A {
	a := l.responses[c.place]
	if !c.keep {
		l.responses = slices.Delete(l.responses, c.place, c.place+1)
	}
	return a
}

// arrivals appends what client i may receive, and what the leader may serve of it.
// Answered says that request k will have a response that the client listens for.
func (l *link[Q, A]) arrivals(dst []model.Action, s *state, i int, answered func(k int) bool) []model.Action {
	copies := []bool{false, true}[:1+min(1, s.left.Duplicates)]
	for _, keep := range copies {
		for k := range l.responses {
			dst = append(dst, choice{process: i, place: k, keep: keep}.of(receive))
		}
		if !s.canFinishBatch() {
			continue
		}
		for k := range l.requests {
			c := choice{process: i, place: k, keep: keep}
			if answered(k) {
				dst = c.sending(dst, serve, len(l.responses), s.w.Responses, true)
			} else {
				dst = append(dst, c.of(serve))
			}
		}
	}
	return dst
}
