package shares

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
)

// decide has an owner execute something, and sends what it pushes to the edges that have, or
// had, these numbers.
func (o *owner) decide(w *World, now clock.Millis, to []edge, do func(*share.Pool, *share.Env)) error {
	c, err := o.pool()
	if err != nil && w.Rule == Intact {
		return err
	}
	t := share.Env{Now: now, Newest: share.Generation(o.Newest)}
	slots, limit := c.Slots, c.Limit
	switch w.Rule {
	case SlotsApart:
		c.Slots = 0
	case LowerIfAsked:
		c.Limit = int64(w.Limit)
	}
	do(&c, &t)
	switch w.Rule {
	case SlotsApart:
		c.Slots += slots
	case LowerIfAsked:
		c.Limit = limit
	case ShareOnly, ShareAndUse:
		c = forgetful(w, &c, &t)
	}
	if err := c.Check(t.Newest); err != nil && w.Rule == Intact {
		return err
	}
	for _, p := range t.Pushes {
		e := &to[int(p.Holder-1)%len(to)]
		send(w, &e.Shares, shareMessage{Holder: int8(p.Holder), Generation: int8(p.Generation), Share: int8(p.Share)})
	}
	return o.take(&c, t.Newest)
}

// serve has an owner serve a report of edge i. The edge may go on for ttl ticks.
func (o *owner) serve(w *World, now clock.Millis, to []edge, i int, r report, ttl int8) error {
	u := share.Report{Seq: uint64(r.Seq), Applied: share.Generation(r.Applied), InUse: int64(r.InUse), Want: int64(r.Want), Leave: r.Leave}
	h := escrow.HolderID(r.Holder)
	var known *member
	for k := range o.Members {
		if m := &o.Members[k]; m.Holder == r.Holder && instant(m.End) > now {
			known = m
		}
	}
	if known != nil && w.Rule == AnyOrder && r.Seq <= known.Seq {
		known.Seq = r.Seq - 1
	}
	if known != nil && w.Rule == AnyAcknowledged && r.Applied > 0 {
		u.Applied = share.Generation(o.Newest)
	}
	var a share.Share
	err := o.decide(w, now, to, func(c *share.Pool, t *share.Env) {
		a = c.ApplyReport(t, h, u, clock.Millis(ttl)*beat)
		for k := range c.Members() {
			m := &c.Members()[k]
			if m.Holder != h {
				continue
			}
			if w.Rule == EndShortened {
				m.ExpiresAt = t.Now + clock.Millis(ttl)*beat
			}
			if w.Rule == QuietBirth && known == nil && m.Share == 0 {
				m.Generation, a.Generation = 0, 0
			}
		}
	})
	if !r.Leave {
		send(w, &to[i].Shares, shareMessage{r.Holder, int8(a.Generation), int8(a.Share), ttl, r.Seq, r.Sent})
	}
	return err
}

// forgetful returns a share.Pool that does not know which shares may still arrive.
func forgetful(w *World, c *share.Pool, t *share.Env) share.Pool {
	all := c.Members()
	for k := range all {
		all[k].High = all[k].Share
		if w.Rule == ShareOnly {
			all[k].InUse = 0
		}
		if all[k].InUse <= all[k].Share {
			all[k].OverSince = 0
		}
	}
	d, _ := share.Load(c.State, all, t.Newest)
	return d
}

// decide has the one owner of the world execute something.
func (s *state) decide(do func(*share.Pool, *share.Env)) error {
	return s.Owner.decide(s.w, s.now(), s.Edges[:], do)
}

// admit has a client ask for a slot. It uses it if it gets one.
func (s *state) admit() error {
	return s.decide(func(c *share.Pool, t *share.Env) { c.Admit(t) })
}

// remake deletes the policy and makes it again.
func (s *state) remake() error {
	return s.decide(func(c *share.Pool, t *share.Env) {
		limit := c.Limit
		if s.w.Rule == Forgotten {
			*c = share.Pool{State: share.State{Slots: c.Slots}}
		}
		c.SetLimit(t, 0)
		c.SetLimit(t, limit)
	})
}

// restore recovers the owner from an older state. Holders of before are not known any more,
// unless that rule is broken.
func (s *state) restore() error {
	return s.decide(func(c *share.Pool, t *share.Env) {
		opens := instant(s.Clock + s.w.TTL)
		if s.w.Rule == OpensAtOnce {
			opens = 0
		}
		c.Reset(opens)
		t.Newest = 0
		if s.w.Rule != SameNumbers {
			s.Owner.First += edges
		}
	})
}
