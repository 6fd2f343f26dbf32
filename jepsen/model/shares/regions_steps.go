package shares

import (
	"errors"

	"github.com/tkcoord/tkcoord/concurrency/share"
)

func (s *nested) root(do func(*share.Pool, *share.Env)) error {
	return s.Root.decide(&s.links, instant(s.Tick+1), s.Region[:], do)
}

func (s *nested) below(do func(*share.Pool, *share.Env)) error {
	return s.Below.decide(&s.links, instant(s.Clock), s.Edge[:], do)
}

func (s *nested) release() error {
	s.Slot = 0
	return s.below((*share.Pool).Release)
}

func (s *nested) do(kind uint8) error {
	w, r, e := s.w, &s.Region[0], &s.Edge[0]
	switch kind {
	case passTime:
		s.Tick++
		s.Clock++
	case regionLag:
		s.Tick++
		s.Left--
	case regionAsk, regionWant:
		want := int8(0)
		if kind == regionWant {
			want = w.Limit
		}
		u := s.reports(want)
		r.Seq++
		u.Seq = r.Seq
		send(&s.links, &r.Reports, u)
	case regionNote:
		s.Noted = r.Shares[0].Generation
	case rootServe:
		return s.Root.serve(&s.links, instant(s.Tick+1), s.Region[:], 0, r.Reports[0], w.TTL)
	case regionReceive:
		return s.receiveAtRegion(r.Shares[0])
	case edgeAsk:
		e.report(&s.links, s.Tick, 0)
	case edgeWant:
		e.report(&s.links, s.Tick, w.Limit)
	case regionServe:
		ttl := min(w.Below, r.Until-s.Tick)
		if w.Rule == LongerTTL {
			ttl = w.Below
		}
		return s.Below.serve(&s.links, instant(s.Clock), s.Edge[:], 0, e.Reports[0], ttl)
	case edgeReceive:
		return e.receive(&s.links, s.Tick, e.Shares[0])
	case edgeBegin:
		e.InUse++
		if e.InUse > e.Share {
			return errors.New("a share with room admits nothing")
		}
	case edgeEnd:
		e.InUse--
	case rootAdmit:
		return s.root(func(c *share.Pool, t *share.Env) { c.Admit(t) })
	case rootRelease:
		return s.root((*share.Pool).Release)
	case regionAdmit:
		return s.below(func(c *share.Pool, t *share.Env) {
			if !c.Admit(t) {
				return
			}
			s.Slot = min(s.Tick+w.Below, r.Until)
			if w.Rule == LongerSlot {
				s.Slot = s.Tick + w.Below
			}
		})
	case regionRelease:
		return s.release()
	}
	return nil
}

// receiveAtRegion has the log of the region take what the root says. A lower share lowers those of the
// edges in the same entry.
func (s *nested) receiveAtRegion(m shareMessage) error {
	r := &s.Region[0]
	if err := r.receive(&s.links, s.Tick, m); err != nil {
		return err
	}
	return s.below(func(c *share.Pool, t *share.Env) { c.SetLimit(t, int64(r.Share)) })
}
