package check

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	concurrencyshare "github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A sharerOracle tracks which edges have a share of a concurrency limit, using only reports and
// their responses.
type sharerOracle struct {
	sharers         map[sharerID]*sharer
	shared          map[string]bool // policies of which edges had shares
	reclaims, ramps []time.Duration
	leaked          int
	bad             problems
}

type sharerID struct {
	policy, key string
	holder      escrow.HolderID
}

type sharer struct {
	end          clock.Millis // of its share
	lastReportAt history.Time
	joined       history.Time // 0 once it had its part
	want         int64
}

// load starts over, after a gap in the log.
func (b *sharerOracle) load(m *fsm.Machine) {
	clear(b.sharers)
	_, all := m.Policies()
	for _, p := range all {
		if o, err := m.Freeze().OccupancyOf(p.Name, ""); err == nil && len(o.Shares)+len(o.Tickets) > 0 {
			b.share(p.Name)
		}
	}
}

func (b *sharerOracle) share(policy string) {
	if b.shared == nil {
		b.shared, b.sharers = make(map[string]bool), make(map[sharerID]*sharer)
	}
	b.shared[policy] = true
}

// applyReports takes the uses of an exchange.
func (b *sharerOracle) applyReports(e *effect) {
	for i, u := range e.cmd.ConcurrencyReports {
		id, a := sharerID{u.Policy, u.Key, e.result.Session}, &e.result.Shares[i]
		b.share(u.Policy)
		if a.Err != nil {
			continue
		}
		if a.Generation == 0 { // it has left
			delete(b.sharers, id)
			continue
		}
		if b.sharers[id] == nil {
			b.sharers[id] = &sharer{joined: e.at}
		}
		s := b.sharers[id]
		s.end, s.lastReportAt, s.want = max(s.end, e.now+a.TTL+clock.Resolution), e.at, u.Want
		b.recordShare(id, a.Share, e.at)
	}
}

// recordShare notes when a joiner has what it wants, or an equal part beside the others and the slots.
func (b *sharerOracle) recordShare(id sharerID, x concurrencyshare.Share, at history.Time) {
	part := x.Limit / (x.Holders + 1)
	if s := b.sharers[id]; s != nil && s.joined != 0 && part > 1 && x.Share >= min(max(1, s.want), part) {
		b.ramps, s.joined = append(b.ramps, at.Sub(s.joined)), 0
	}
}

func (b *sharerOracle) shift(by clock.Millis) {
	for _, s := range b.sharers {
		s.end += by
	}
}

// applied checks after an entry that shares whose time is over are gone.
func (b *sharerOracle) applied(m *fsm.Machine, out *fsm.Outcome, at Problem) {
	for _, p := range out.Pushes {
		b.recordShare(sharerID{p.Policy, p.Key, p.Holder}, p.Share, at.At)
	}
	for id, s := range b.sharers {
		if s.end > out.Now {
			continue
		}
		delete(b.sharers, id)
		o, _ := m.Freeze().OccupancyOf(id.policy, id.key) // none of a policy that is gone
		if slices.ContainsFunc(o.Shares, func(x concurrencyshare.Member) bool { return x.Holder == id.holder }) {
			b.leaked++
			b.bad.add(at, "holder %d still has a share of %s at %d, which ended at %d", id.holder, id.policy, out.Now, s.end)
		} else {
			b.reclaims = append(b.reclaims, at.At.Sub(s.lastReportAt))
		}
	}
}

// concurrencyShares checks that no share leaks, and what fencing tokens promise.
func concurrencyShares(x *Case, p *problems) {
	b := &x.Replayed.oracle.sharers
	p.take(b.bad)
	wrote, refused := make(map[int64]string), 0
	for _, c := range x.History {
		for _, h := range c.Held {
			at := Problem{At: h.Last, Client: c.Client, Budget: h.Policy}
			if other, twice := wrote[h.Wrote]; twice {
				p.add(at, "a write is lost: %d was written with the tokens %s and %s", h.Wrote, other, h.Lease)
			} else if h.Wrote != 0 {
				wrote[h.Wrote] = h.Lease
			}
			if h.Refused && h.StillHeld {
				p.add(at, "the resource has seen a larger token than %s, whose slot is still held", h.Lease)
			} else if h.Refused {
				refused++
			}
		}
	}
	if len(b.shared) == 0 {
		return
	}
	p.noteEvidence(len(wrote) + len(b.reclaims))
	p.stat("writes that the resource took, and refused as too late", "%d, %d", len(wrote), refused)
	p.stat("shares leaked", "%d", b.leaked)
	spread := func(name string, all []time.Duration) {
		slices.Sort(all)
		if len(all) > 0 {
			p.stat(name, "%d times, median %v, longest %v",
				len(all), all[len(all)/2].Round(time.Millisecond), all[len(all)-1].Round(time.Millisecond))
		}
	}
	spread("from the last report until the share was back", b.reclaims)
	spread("from the first report until a joiner had its part", b.ramps)
}
