package sim

import (
	"errors"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"slices"
)

// admit counts an admission at this instant. G1: no more than the highest limit
// in force, and nothing after the window ended at its owner.
func (b *oracle) admit(e *edge, a *account, in escrow.Window, n escrow.Credits) {
	w, o := b.w, b.windowOf(a.id, in.Start, e.steps.Holder().Generation)
	w.res.Admissions++
	w.res.Credits += uint64(n)
	w.record("admit", e.id, int64(a.id), int64(in.Start), int64(n))
	if o == nil {
		w.fail("budget %d: edge %d admitted in window %v, which has ended (Lemma 2)", a.id, e.id, in)
		return
	}
	o.last = w.now
	b.count(o, n)
	if k := slices.IndexFunc(o.holders, func(h holding) bool { return h.holder == e.steps.Holder().Session }); k >= 0 {
		o.holders[k].spent += n
	}
	if o.closed {
		w.fail("budget %d: edge %d admitted %d in window [%d, %d), %v after the stamp that ended it (Lemma 2)",
			a.id, e.id, n, o.start, o.end, w.now-o.closedAt)
	}
}

// count adds admitted units to a window, and checks its limit (G1).
func (b *oracle) count(o *window, n escrow.Credits) {
	o.admitted += n
	if o.admitted > o.peak {
		b.w.fail("budget %d: %d admitted in window [%d, %d), the limit is %d (G1)",
			o.budget, o.admitted, o.start, o.end, o.peak)
	}
}

// checkResponses checks that the cluster refused no lease request of an exchange (G3), and granted
// no less than in its earlier responses (G2). It reports whether the SDK should accept the
// responses. The SDK must reject them if their entry also stepped the clock past the end of a
// window.
func (w *world) checkResponses(e *edge, x *exchange, o *outcome) (possible bool) {
	possible = true
	for i, a := range o.Leases {
		if a.Err != nil {
			if !errors.Is(a.Err, fsm.ErrUnknownPolicy) {
				w.fail("edge %d: an honest ask was refused: %v", e.id, a.Err)
			}
			continue
		}
		ask := x.req.LeaseRequests[i]
		response := escrow.LeaseResponse{Window: a.Window, Now: o.now, Granted: a.Granted, TTL: a.TTL, Limit: a.Limit, Left: a.Left}
		report := escrow.Report{Window: millis(ask.WindowStartMs), Used: escrow.Credits(ask.Used), Returned: escrow.Credits(ask.Returned)}
		if !response.ValidFor(report) {
			possible = false
		} else if h, _ := e.steps.Lease(ask.Policy, ask.Key); h.ConflictsWith(response) {
			w.fail("edge %d, budget %d: entry %d answers %+v, it has %+v (G2)", e.id, x.accounts[i].id, o.index, response, h)
		}
	}
	return possible
}

// compareDigest compares a replica's state with what the others had at the same index,
// and checks the invariants of every ledger.
func (b *oracle) compareDigest(n *node, index uint64) {
	d := n.machine.Freeze().Digest()
	b.w.record("digest", n.id, int64(index), int64(len(d)), int64(d[0])<<8|int64(d[1]))
	other, known := b.digests[index]
	if known {
		b.w.res.Digests++
		if other != d {
			b.w.fail("replicas differ after entry %d: %s and %s", index, d, other)
		}
		return
	}
	b.digests[index] = d
	b.digestIdx = append(b.digestIdx, index)
	if len(b.digestIdx) > 256 {
		delete(b.digests, b.digestIdx[0])
		b.digestIdx = b.digestIdx[1:]
	}
	if err := n.machine.Check(); err != nil {
		b.w.fail("node %d after entry %d: %v", n.id, index, err)
	}
}

// checkAll examines every replica at the end of a run, and what the edges hold
// against the one that is furthest.
func (w *world) checkAll() {
	var newest *node
	for _, n := range w.nodes {
		if !n.up {
			continue
		}
		if err := n.machine.Check(); err != nil {
			w.fail("node %d at the end: %v", n.id, err)
		}
		if newest == nil || n.applied > newest.applied {
			newest = n
		}
	}
	if newest != nil {
		w.compareHolders(newest)
	}
}

// compareHolders checks that the ledgers know everything that edges were granted
// in the windows that go on (G2), and have no more used than edges spent.
func (w *world) compareHolders(n *node) {
	known := make(map[string]fsm.BudgetState)
	n.machine.Freeze().Budgets(func(s fsm.BudgetState) bool {
		known[s.Policy+"\x00"+s.Key] = s
		return true
	})
	for _, e := range w.edges {
		holder := e.steps.Holder()
		if holder.Generation != n.machine.Generation() {
			continue // it has not learned of the recovery
		}
		for _, a := range e.accounts {
			s := known[a.policy+"\x00"+a.key]
			is, _ := e.steps.Lease(a.policy, a.key)
			if is == (escrow.Holding{}) || s.Window.Start != is.Window.Start || a.replyIndex > n.applied {
				continue
			}
			has := holderOf(s, holder.Session)
			if has.Granted < is.Granted || has.Used > is.Used || has.Returned > is.Returned {
				w.fail("edge %d, budget %d: its owner has %+v, it has %+v", e.id, a.id, has, is)
			}
		}
	}
}

func holderOf(s fsm.BudgetState, h escrow.HolderID) escrow.Allotment {
	for _, x := range s.Holders {
		if x.Holder == h {
			return x.Allotment
		}
	}
	return escrow.Allotment{}
}
