package sim

import "time"

// beginQuietPhase ends a fault phase. It heals all faults, except pauses, which end by themselves,
// and schedules the liveness check and the next fault phase.
func (w *world) beginQuietPhase() {
	w.phase++
	w.record("calm", -1, int64(w.phase), 0, 0)
	w.healNetwork()
	for _, n := range w.nodes {
		n.stall = 0
		if !n.up {
			n.start()
		}
	}
	for _, e := range w.edges {
		e.after(0, e.refresh)
	}
	since := w.now
	w.after(w.cfg.quietFor, func() {
		w.checkLiveness(since)
		w.phase++
		w.after(w.cfg.faultsFor, w.beginQuietPhase)
	})
}

// checkLiveness checks what must hold at the end of a quiet phase: one node leads and commits, no
// node lags by more than maxLag entries, and every edge has received a response, unless it was
// waiting to reclaim its ID.
func (w *world) checkLiveness(since time.Duration) {
	w.res.QuietPhases++
	leads := 0
	for _, n := range w.nodes {
		if n.leads {
			leads++
		}
		if lag := w.oracle.first + uint64(len(w.oracle.log)) - 1 - n.applied; lag > maxLag {
			w.fail("node %d is %d entries behind after %v of calm", n.id, lag, w.now-since)
		}
	}
	if leads != 1 {
		w.fail("%d nodes lead after %v of calm", leads, w.now-since)
	}
	if quiet := w.now - w.oracle.newest; quiet > 5*time.Second {
		w.fail("nothing was committed for %v of calm", quiet)
	}
	for _, e := range w.edges {
		if e.lastReplyAt < since && e.replacedUntil < since+longestPause {
			w.fail("edge %d had no answer in %v of calm", e.id, w.now-since)
		}
	}
}

// maxLag is how many entries a whole replica may be behind: what is committed in
// a pause of its disk or its applying.
const maxLag = 5000
