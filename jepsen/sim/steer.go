package sim

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// The rules of transport.ClusterClock: a lag above stepBeyond that stepRounds rounds
// in a row find is stepped over, everything else is slewed.
const (
	stepBeyond clock.Millis = 1000
	stepRounds              = 5
	steerEvery              = time.Second
)

// steerClock follows the voters' median wall clock while the node leads.
func (n *node) steerClock(term uint64) {
	if !n.leads || n.term != term {
		return
	}
	at := n.w.reading(&n.mono)
	lag, ok := n.median()
	if ok && lag > stepBeyond {
		n.late = append(n.late[max(0, len(n.late)-stepRounds+1):], lag)
	} else {
		n.late = nil
	}
	if ok {
		now := n.source.At(at)
		switch {
		case len(n.late) < stepRounds:
			n.source.Steer(lag, n.w.cfg.Rates.Slew, at)
		case n.w.opt.Disabled.NoStretch:
			n.source.RecordApplied(now+lag, at)
		default:
			to := min(now+slices.Min(n.late), clock.MaxInstant)
			n.w.record("step", n.id, int64(now), int64(to), int64(lag))
			n.propose(&call{command: fsm.Encode(fsm.Step{To: to}), stepTo: to})
		}
	}
	n.after(steerEvery, func() { n.steerClock(term) })
}

// median returns how far the cluster clock lags the middle of the voters' wall
// clocks, if a majority reported theirs. Of two the earlier one counts.
func (n *node) median() (clock.Millis, bool) {
	offsets := []clock.Millis{n.wallClock() - n.monoMillis()}
	for i, o := range n.offsets {
		if i != n.id && n.responded[i] {
			offsets = append(offsets, o)
		}
	}
	slices.Sort(offsets)
	wall := offsets[(len(offsets)-1)/2] + n.monoMillis()
	return wall - n.source.At(n.w.reading(&n.mono)), len(offsets) >= majority
}

// monoMillis reads the monotonic clock in milliseconds, to carry forward what
// others said about their wall clocks.
func (n *node) monoMillis() clock.Millis {
	return clock.Millis(n.w.reading(&n.mono) / clock.NanosPerMilli)
}
