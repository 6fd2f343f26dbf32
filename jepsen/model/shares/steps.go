package shares

import (
	"fmt"

	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// Apply implements model.Model.
func (w *World) Apply(s *state, a model.Action) error {
	if err := s.do(a); err != nil {
		return err
	}
	s.fence()
	if s.Tick >= s.Lowered {
		s.Allowed = min(s.Allowed, max(s.Owner.Limit, s.running()))
	}
	if n := s.running(); n > s.Allowed {
		return fmt.Errorf("InFlight: %d requests are in flight, the limit is %d", n, s.Allowed)
	}
	normalise(w, s.Tick, &s.Owner, s.Edges[:])
	return nil
}

func (s *state) running() int8 {
	n := s.Owner.Slots
	for i := range s.Edges {
		n += s.Edges[i].InUse - s.Edges[i].counted()
	}
	return n
}

func (s *state) do(a model.Action) error {
	i, k := int(a.Arg()/2), int(a.Arg()%2)
	e := &s.Edges[i]
	switch a.Kind() {
	case tick:
		s.Tick++
		s.Clock++
	case lag:
		s.Tick++
		s.Left.Lags--
	case jump:
		s.Left.Steps--
		return s.step()
	case ask:
		e.report(s.w, s.Tick, 0)
	case want:
		e.report(s.w, s.Tick, s.w.Limit)
	case peek:
		e.Peeked, e.PeekedUse = true, e.InUse
	case leave:
		e.leave(s.w, s.Tick)
	case serve:
		return s.Owner.serve(s.w, s.now(), s.Edges[:], i, e.Reports[k], s.Owner.TTL)
	case receive:
		return e.receive(s.w, s.Tick, e.Shares[k])
	case begin:
		return s.begin(i)
	case proceed:
		if s.w.Rule == LookFirst {
			s.look(i)
		} else {
			s.proceed(i)
		}
	case end:
		e.InUse--
	case admit:
		return s.admit()
	case release:
		return s.decide((*share.Pool).Release)
	case session:
		s.session(e)
	case restore:
		s.Left.Restores--
		return s.restore()
	case remake:
		s.Left.Remakes--
		return s.remake()
	case shorten:
		s.Left.Shortens--
		s.Owner.TTL--
	case lower:
		s.Left.Lowers--
		s.Lowered = s.Tick + s.w.TTL
		if s.w.Rule == LowerIfAsked {
			s.Owner.Limit--
			return nil
		}
		return s.decide(func(c *share.Pool, t *share.Env) { c.SetLimit(t, c.Limit-1) })
	}
	return nil
}

// step has the owner's clock step forward, which keeps holders for as long as before.
func (s *state) step() error {
	s.Clock += 2
	return s.decide(func(c *share.Pool, _ *share.Env) {
		if s.w.Rule != NoStretch {
			c.Step(2 * beat)
		}
	})
}

// session has an edge become another holder.
func (s *state) session(e *edge) {
	if e.Holder >= s.Owner.First {
		s.Left.Sessions--
	}
	h := e.holding()
	w := h.Word
	h.StartOver(escrow.HolderID(e.Holder + edges))
	if s.w.Rule == OldShare {
		h.Word = w
	}
	e.hold(h)
}
