package shares

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
)

const (
	edges   = 2
	members = 4 // records that may exist at a time, also of holders that edges have been
	beat    = clock.Millis(10)
)

// A state is the world at one instant.
type state struct {
	facts
	w *World
}

// facts have a fixed size, to be encoded. Instants are ticks.
type facts struct {
	Tick    int8 // real time
	Clock   int8 // of the owner
	Left    budgets
	Owner   owner
	Edges   [edges]edge
	Allowed int8 // requests in flight: the limit, or what it was
	Lowered int8 // tick from which it is the limit again
}

// budgets say what may still happen.
type budgets struct{ Lags, Steps, Sessions, Restores, Remakes, Shortens, Lowers int8 }

// An owner is a share.Pool with the counter of generations, and the holders that it knows.
type owner struct {
	Newest                                       int8 // generation
	First                                        int8 // number of the first holder that it knows
	TTL                                          int8
	Limit, Slots, Opens, Asked, Kept, Lack, Next int8
	SlotsSince                                   int8
	Members                                      [members]member
}

type member struct {
	Holder, Generation, Share, High, InUse, Want, Seq, End, Since int8
	Over                                                          bool
}

// An edge has a share.Holding, and what is under way between it and the owner: the two newest of
// each kind, which may arrive in any order, and several times.
type edge struct {
	Holder, Applied, Share, InUse, Until, First, Seq int8
	Reports                                          [2]report
	Shares                                           [2]shareMessage
	Peeked                                           bool // Torn: what was in use was read
	PeekedUse                                        int8
	Start                                            start
}

type report struct {
	Holder, Seq, Applied, InUse, Want, Sent int8
	Leave                                   bool
}

// shareMessage is a response, or a push if it answers no report.
type shareMessage struct{ Holder, Generation, Share, TTL, Seq, Sent int8 }

func (s *state) now() clock.Millis { return instant(s.Clock) }
func (s *state) at() clock.Nanos   { return clock.Nanos(s.Tick) * tickNanos }

const tickNanos = clock.Nanos(beat) * clock.NanosPerMilli

// instant returns an instant of the owner's clock. It is never 0, which means none.
func instant(tick int8) clock.Millis { return 1 + clock.Millis(tick)*beat }
func tickOf(at clock.Millis) int8    { return int8((at - 1) / beat) }

// pool returns the real thing.
func (o *owner) pool() (share.Pool, error) {
	all := make([]share.Member, 0, members)
	for _, m := range o.Members {
		if m.Holder == 0 {
			break
		}
		x := share.Member{
			Holder: escrow.HolderID(m.Holder), Generation: share.Generation(m.Generation), Share: int64(m.Share), High: int64(m.High),
			InUse: int64(m.InUse), Want: int64(m.Want), Seq: uint64(m.Seq), ExpiresAt: instant(m.End), TurnSince: clock.Millis(m.Since),
		}
		if m.Over {
			x.OverSince = 1
		}
		all = append(all, x)
	}
	return share.Load(share.State{
		Limit: int64(o.Limit), Slots: int64(o.Slots), OpensAt: instant(o.Opens), RefusedSlots: int64(o.Asked), KeptForSlots: int64(o.Kept),
		Shortfall: int64(o.Lack), NextToLower: escrow.HolderID(o.Next), SlotsSince: clock.Millis(o.SlotsSince),
	}, all, share.Generation(o.Newest))
}

// take keeps what became of it.
func (o *owner) take(c *share.Pool, newest share.Generation) error {
	o.Newest, o.Limit, o.Slots, o.Opens = int8(newest), int8(c.Limit), int8(c.Slots), tickOf(c.OpensAt)
	o.Asked, o.Kept, o.Lack, o.Next, o.SlotsSince = int8(c.RefusedSlots), int8(c.KeptForSlots), int8(c.Shortfall),
		int8(c.NextToLower), int8(c.SlotsSince)
	o.Members = [members]member{}
	if len(c.Members()) > members {
		return fmt.Errorf("%d members", len(c.Members()))
	}
	for i, m := range c.Members() {
		o.Members[i] = member{
			int8(m.Holder), int8(m.Generation), int8(m.Share), int8(m.High), int8(m.InUse), int8(m.Want), int8(m.Seq),
			tickOf(m.ExpiresAt), int8(m.TurnSince), m.OverSince != 0,
		}
	}
	return nil
}

// holding returns the real thing.
func (e *edge) holding() share.Holding {
	w := share.Word(0).WithShare(int64(e.Share)) + share.Word(e.InUse)
	return share.Holding{
		Holder:   escrow.HolderID(e.Holder),
		Applied:  share.Generation(e.Applied),
		Word:     w,
		Deadline: clock.Nanos(e.Until) * tickNanos,
		FirstSeq: uint64(e.First),
	}
}

// hold keeps what became of it. A deadline between two ticks is the later one.
func (e *edge) hold(h share.Holding) {
	e.Holder, e.Applied, e.Share, e.InUse = int8(h.Holder), int8(h.Applied), int8(h.Word.Share()), int8(h.Word.InUse())
	e.Until, e.First = int8(max(0, h.Deadline+tickNanos-1)/tickNanos), int8(h.FirstSeq)
}

// send puts a message under way. If there are as many already as may be, the oldest is lost.
func send[M comparable](w *World, under *[2]M, m M) {
	if m == under[0] || m == under[1] {
		return
	}
	if w.Overtakes {
		under[1] = under[0]
	}
	under[0] = m
}

// normalise makes states alike that behave alike: of generations, reports and turns only the
// order matters, and what can tell nobody anything any more is as good as lost.
func normalise(w *World, tick int8, o *owner, to []edge) {
	since := append(make([]*int8, 0, 16), &o.SlotsSince)
	if w.Rule != SameNumbers {
		o.Newest = 0
	}
	for i := range to {
		e := &to[i]
		e.forget(w, tick, o)
		// Only generations of one edge are ever compared, and reports of one.
		generations, numbers := append(make([]*int8, 0, 16), &e.Applied), append(make([]*int8, 0, 16), &e.First)
		for k := range e.Reports {
			generations, numbers = append(generations, &e.Reports[k].Applied), append(numbers, &e.Reports[k].Seq)
			generations, numbers = append(generations, &e.Shares[k].Generation), append(numbers, &e.Shares[k].Seq)
		}
		for k := range o.Members {
			if m := &o.Members[k]; m.Holder > 0 && int(m.Holder-1)%len(to) == i {
				generations, numbers, since = append(generations, &m.Generation), append(numbers, &m.Seq), append(since, &m.Since)
			}
		}
		e.Seq = rank(numbers)      // the next one is higher than all
		if w.Rule != SameNumbers { // else the owner's generations are not those of before
			o.Newest = max(o.Newest, rank(generations))
		}
	}
	if !w.Slots {
		o.SlotsSince = 0
	}
	rank(since)
}

// forget drops what does not matter any more of an edge.
func (e *edge) forget(w *World, tick int8, o *owner) {
	if e.Until+w.Abort <= tick && w.Rule != CancelLate {
		e.Until = 0
	}
	early := false // a report from before the edge left is under way
	for k := range e.Reports {
		r := &e.Reports[k]
		early = early || r.Seq > 0 && r.Seq < e.First
		acknowledges := false
		for _, m := range o.Members {
			acknowledges = acknowledges || m.Holder == r.Holder && r.Applied >= m.Generation
		}
		if !acknowledges && w.Rule == Intact {
			r.Applied = 0 // nor will it later, since generations grow
		}
	}
	for k := range e.Shares {
		m := &e.Shares[k]
		late := m.Seq == 0 && w.Rule != PushExtends || m.Seq > 0 && m.Sent+m.TTL <= max(e.Until, tick) && w.Rule != FromResponse
		switch {
		case m.Holder != e.Holder && w.Rule != AnyName, m.Generation <= e.Applied && late, m.Seq > 0 && m.Seq < e.First:
			*m = shareMessage{}
		case m.Seq > 0:
			m.Seq = e.Seq // what matters is that the edge did not leave since
		}
	}
	if e.Shares[0] == (shareMessage{}) {
		e.Shares[0], e.Shares[1] = e.Shares[1], e.Shares[0]
	}
	if !early {
		e.First = 0
	}
}

// rank replaces numbers by their places in order, and returns the highest. 0 stays 0.
func rank(numbers []*int8) int8 {
	all := make([]int8, 1, 32)
	for _, n := range numbers {
		all = append(all, *n)
	}
	slices.Sort(all)
	all = slices.Compact(all)
	for _, n := range numbers {
		i, _ := slices.BinarySearch(all, *n)
		*n = int8(i)
	}
	return int8(len(all) - 1)
}
