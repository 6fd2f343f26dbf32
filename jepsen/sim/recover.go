package sim

import (
	"bytes"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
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
	c := fsm.Recover{Generation: m.NextGeneration(wall), To: max(wall, w.oracle.newestClock), Learn: w.rnd.IntN(2) == 0}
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

// A finalReport has the last totals of a holder whose cluster was recovered.
type finalReport struct {
	incarnation uint64
	requests    []*tkcoordv1.LeaseRequest
	ids         []int // of the budgets
	counted     bool  // by the oracle
}

// finalReportIn returns the final report that a request carries, or nil for an ordinary request.
// Retries of a final report have the same result, so that the oracle counts it once.
func (e *edge) finalReportIn(req *tkcoordv1.ExchangeRequest, ids []int) *finalReport {
	if req.Generation == e.steps.Holder().Generation {
		return nil
	}
	if e.lastFinalReport == nil || e.lastFinalReport.incarnation != req.Incarnation {
		e.lastFinalReport = &finalReport{incarnation: req.Incarnation, requests: req.LeaseRequests, ids: ids}
	}
	return e.lastFinalReport
}

// A recovery is what the oracle knows about the last recovery.
type recovery struct {
	at           clock.Millis            // where the cluster clock started over
	stepped      clock.Millis            // by how much it has stepped since
	opens        map[string]clock.Millis // from when each policy gives something out
	lost         []*window               // whose credits may still be spent until then
	barred       []clock.Millis          // of each budget: no window begins before, since one of the lost cluster ended then
	reportedUsed []escrow.Credits        // of each budget: what edges said in time that they had used
	learnt       bool                    // once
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
	r.at, r.stepped, r.learnt = m.Now(), 0, r.learnt || m.Recovery().Learn
	r.barred, r.reportedUsed = make([]clock.Millis, len(b.open)), make([]escrow.Credits, len(b.open))
	for _, o := range r.lost {
		switch {
		case r.at < b.newestClock: // not R3: windows that were open may be opened again
			o.end = 0
		case !m.Recovery().Learn:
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

// applyFinalReport counts the last totals of a holder of a lost cluster, if they come before the policy
// opens again. Such a cluster counts them, too, if the window goes on. It stops counting at the
// regular end of the recovery's window, even if a clock step has stretched the window beyond it.
func (b *oracle) applyFinalReport(f *finalReport, now millis) {
	if f.counted {
		return
	}
	f.counted = true
	for i, a := range f.requests {
		cadence := b.w.policyOf(a.Policy).Cadence
		if now < min(b.opens[a.Policy], cadence.At(b.at).End) && cadence.At(millis(a.WindowStartMs)).End > b.at {
			b.reportedUsed[f.ids[i]] += escrow.Credits(a.Used)
			b.w.record("told", f.ids[i], a.WindowStartMs, a.Used, int64(now))
		}
	}
}

// reportedUsedOf returns what counts in a new window of a budget from before the recovery.
func (b *oracle) reportedUsedOf(id int, start millis) escrow.Credits {
	if b.reportedUsed == nil || start >= b.w.policyOf(b.w.cfg.keys[id].policy).Cadence.At(b.at).End {
		return 0
	}
	return b.reportedUsed[id]
}
