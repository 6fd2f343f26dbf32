package shares

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
)

// A start is a request that begins while others run, in the steps that share.Holding asks for.
type start struct {
	Step  step
	Until int8 // as it was read
}

type step int8

const (
	idle step = iota
	read      // the deadline was
	counted
)

// report has an edge send a report. It wants so many requests, or as many as it has.
func (e *edge) report(w *World, tick, want int8) {
	h := e.holding()
	e.Seq++
	u := h.Report(uint64(e.Seq), int64(want))
	r := report{Holder: e.Holder, Seq: e.Seq, Applied: int8(u.Applied), InUse: int8(u.InUse), Want: int8(u.Want), Sent: tick}
	if e.Peeked {
		r.InUse, r.Want, e.Peeked, e.PeekedUse = e.PeekedUse, max(e.PeekedUse, want), false, 0
	}
	send(w, &e.Reports, r)
}

// leave has an edge give back what it has.
func (e *edge) leave(w *World, tick int8) {
	h := e.holding()
	e.Seq++
	u := h.Leave(uint64(e.Seq))
	if w.Rule == ResponseAfterLeave {
		h.FirstSeq = 0
	}
	e.hold(h)
	send(w, &e.Reports, report{Holder: e.Holder, Seq: e.Seq, Applied: int8(u.Applied), Sent: tick, Leave: true})
}

// receive delivers a response or a push to an edge.
func (e *edge) receive(w *World, tick int8, m shareMessage) error {
	h, first := e.holding(), e.First
	x := share.Share{Holder: escrow.HolderID(m.Holder), Generation: share.Generation(m.Generation), Share: int64(m.Share)}
	if m.TTL > 0 {
		x.TTL = clock.Millis(m.TTL)*beat - clock.Resolution
	}
	if w.Rule == AnyName {
		x.Holder = h.Holder
	}
	sent := m.Sent
	if w.Rule == FromResponse {
		sent = tick
	}
	if m.Seq > 0 {
		h.ApplyResponse(x, uint64(m.Seq), clock.Nanos(sent)*tickNanos, share.Margins{AbortTime: clock.Nanos(w.Abort) * tickNanos})
	} else if h.ApplyPush(x) && w.Rule == PushExtends {
		h.Deadline = max(h.Deadline, clock.Nanos(tick+w.TTL)*tickNanos)
	}
	if w.Rule == OldDeadline {
		h.Deadline = max(h.Deadline, e.holding().Deadline)
	}
	e.hold(h)
	if x.Holder == h.Holder && m.Seq > 0 && m.Seq >= first && x.Generation == h.Applied && x.Share != h.Word.Share() {
		return fmt.Errorf("Agree: %d has a share of %d, and is told %d again", h.Holder, h.Word.Share(), x.Share)
	}
	return nil
}

// begin has an edge start a request, all at once.
func (s *state) begin(i int) error {
	e := &s.Edges[i]
	h := e.holding()
	if !h.Take(s.at(), 1) {
		return errors.New("a share with room admits nothing")
	}
	e.hold(h)
	return nil
}

// proceed has an edge take the next step of a request, while messages arrive between them.
func (s *state) proceed(i int) {
	e := &s.Edges[i]
	switch e.Start.Step {
	case idle:
		e.Start = start{read, e.Until}
	case read:
		if w, ok := e.holding().Word.Take(1); ok {
			e.InUse, e.Start.Step = int8(w.InUse()), counted
		} else {
			e.Start = start{}
		}
	case counted:
		until := e.Start.Until
		if s.w.Rule == ReadLate {
			until = e.Until
		}
		if s.Tick >= until {
			e.InUse--
		}
		e.Start = start{}
	}
}

// look has an edge see that there is room, and count later.
func (s *state) look(i int) {
	e := &s.Edges[i]
	if e.Start.Step == idle {
		e.Start.Step = read
		return
	}
	e.Start = (start{})
	if s.Tick < e.Until {
		e.InUse++
	}
}

// fence ends the requests of edges whose deadline has passed for so long that they must have
// ended.
func (s *state) fence() {
	for i := range s.Edges {
		e := &s.Edges[i]
		late := s.w.Abort
		if s.w.Rule == CancelLate {
			late++
		}
		if s.Tick < e.Until+late || s.w.Rule == GoesOn {
			continue
		}
		e.InUse = 0
		if e.Start.Step == counted {
			e.InUse = 1
		}
		if s.w.Rule == FenceTakes {
			e.Share = 0
		}
	}
}
