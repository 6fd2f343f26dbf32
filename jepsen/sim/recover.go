package sim

import (
	"bytes"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// loseCluster loses the cluster permanently, and restores it from an older state: from what is
// on the disk of one node, or from a backup. Its edges live on.
func (w *world) loseCluster() {
	for _, n := range w.nodes { // R1 of docs/guarantees.md
		n.stop()
	}
	left := w.anyNode()
	if m := left.survivingState(); m != nil && m.ClusterID() != "" {
		w.installRecovered(m, left.last())
	}
	w.startLater()
}

// survivingState returns the state that is left of a lost cluster, nil after a failure.
func (n *node) survivingState() *fsm.Machine {
	s, log := n.snap, n.log[min(uint64(len(n.log)), n.snap.index+1-n.first):]
	if b := n.w.backup; b.data != nil && n.w.rnd.IntN(2) == 0 {
		s, log = b, nil
	}
	m := fsm.New()
	if s.data != nil {
		var err error
		m, err = fsm.Restore(bytes.NewReader(s.data))
		if err != nil {
			n.w.fail("what is left of node %d: %v", n.id, err)
			return nil
		}
	}
	for i, e := range log {
		if e.barrier {
			continue
		}
		if _, err := m.Apply(s.index+1+uint64(i), e.data, false); err != nil {
			n.w.fail("what is left of node %d: %v", n.id, err)
			return nil
		}
	}
	return m
}

// installRecovered gives all nodes the state m, after a recovery. last is the newest entry of the lost
// cluster that is known.
func (w *world) installRecovered(m *fsm.Machine, last uint64) {
	wall := beginning + clock.Millis(w.now/time.Millisecond) // of whoever recovers it
	c := fsm.Recover{Generation: m.NextGeneration(wall), To: max(wall, w.oracle.newestClock), Reopen: w.rnd.IntN(2) == 0}
	if w.rnd.IntN(4) == 0 {
		c.To = wall // R3 may not hold: the clock ran ahead, and is put right
	}
	if !w.opt.Disabled.NoRecovery {
		index, entry := m.RecoveryEntry(c)
		out, err := m.Apply(max(index, last+1), entry, true)
		err = errors.Join(err, firstError(out))
		if err != nil {
			w.fail("recovery: %v", err)
			return
		}
	}
	var data bytes.Buffer
	if _, err := m.Freeze().WriteTo(&data); err != nil {
		w.fail("recovery: %v", err)
		return
	}
	term := uint64(0)
	for _, n := range w.nodes {
		term = max(term, n.term+1) // NB: messages of the lost cluster are still under way
	}
	for _, n := range w.nodes {
		n.disk = disk{term: term, first: m.Index() + 1, durable: m.Index(), snap: snapshot{m.Index(), term, data.Bytes()}}
	}
	w.res.Recoveries++
	w.record("recover", -1, int64(m.Index()), int64(m.Now()), int64(m.Generation()))
	w.oracle.recordRecovery(m)
}

func firstError(out fsm.Outcome) error {
	for i := range out.Results {
		if err := out.Results[i].Err; err != nil {
			return err
		}
	}
	return nil
}

// A recovery is what the oracle knows about the last recovery.
type recovery struct {
	at          clock.Millis            // where the cluster clock started over
	stepped     clock.Millis            // by how much it has stepped since
	opens       map[string]clock.Millis // from when each policy gives something out
	lost        []*window               // whose credits may still be spent until then
	overlapping []*window               // of lost clusters whose recovery chose service; no stamp ends them
	barred      []clock.Millis          // of each budget: no window begins before, since one of the lost cluster ended then
	reopened    bool                    // a recovery has chosen service, so that a window may continue one of a lost cluster
}

// recordRecovery starts a new generation in the oracle. The windows of the lost cluster end when
// the recovery holds of their policies end.
func (b *oracle) recordRecovery(m *fsm.Machine) {
	r := &b.recovery
	for _, o := range b.open {
		if o != nil && !o.closed {
			r.lost = append(r.lost, o)
		}
	}
	r.at, r.stepped, r.reopened = m.Now(), 0, r.reopened || m.Recovery().Reopened
	r.barred = make([]clock.Millis, len(b.open))
	if m.Recovery().Reopened {
		// Credits of the lost cluster may be spent beside the new ones. Each cluster's window must
		// still keep the limit, which bounds the excess.
		r.lost, r.overlapping = nil, append(r.overlapping, r.lost...)
	}
	for _, o := range r.lost {
		if r.at < b.newestClock { // not R3: windows that were open may be opened again
			o.end = 0
		} else {
			r.barred[o.budget] = max(r.barred[o.budget], o.end)
		}
	}
	clear(b.open)
	b.log, b.first = nil, m.Index()+1
	b.now, b.newestClock, b.generation = m.Now(), m.Now(), m.Generation()
	b.recordHolds(m)
}

// recordHolds notes from when each policy gives something out.
func (b *oracle) recordHolds(m *fsm.Machine) {
	b.opens = make(map[string]clock.Millis)
	for _, r := range m.Reopens() {
		b.opens[r.Policy] = r.At
	}
	for _, o := range b.lost {
		b.soonest = min(b.soonest, b.opens[b.w.cfg.keys[o.budget].policy])
	}
}

// closeLost ends the windows of the lost cluster whose policies a stamp opens.
func (b *oracle) closeLost(stamp millis, made time.Duration) {
	kept := b.lost[:0]
	for _, o := range b.lost {
		if opens := b.opens[b.w.cfg.keys[o.budget].policy]; stamp < opens {
			b.soonest = min(b.soonest, opens)
			kept = append(kept, o)
			continue
		}
		b.close(o, made)
	}
	clear(b.lost[len(kept):])
	b.lost = kept
}
