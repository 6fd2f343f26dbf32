package leasing

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the cases of strategies without fixed windows. They have one key, whose requests cost 1.

// refillCase returns a case with a limit and a burst of 10,000 a second.
func refillCase(name strategy.Name, shape Shape, load float64, edges int) Case {
	c := gridCase(shape, load, edges)
	c.Strategy, c.Windows = name, 10
	return c
}

func refillCases() (all []Case) {
	for _, name := range []strategy.Name{strategy.GCRA, strategy.SlidingWindowLog} {
		for _, traffic := range []BusyKey{{Even, 0.5}, {Even, 0.8}, {Even, 0.95}, {Even, 1.5}, {Even, 3}, {Drift, 0.8}, {Burst, 0.8}} {
			for _, edges := range []int{4, 32} {
				all = append(all, refillCase(name, traffic.Shape, traffic.Load, edges))
			}
		}
	}
	return all
}

// rate returns the parameters of the case's Strategy.
func (c Case) rate() strategy.Params {
	p := strategy.Params{Name: c.Strategy, Limit: float64(c.Limit), Period: float64(c.Window.Milliseconds())}
	if p.HasBurst() {
		p.Burst = p.Limit
	}
	return p
}

// A timeline has the number of events in each millisecond of a simulation.
type timeline []int64

func (l *timeline) add(at clock.Nanos) {
	ms := int(at / clock.NanosPerMilli)
	*l = append(*l, make([]int64, max(0, ms+1-len(*l)))...)
	(*l)[ms]++
}

// A centralLimiter is gcra or a sliding log in exact arithmetic. It shares no code with package strategy.
type centralLimiter struct {
	Case
	// charged has the units that were charged in each millisecond so far.
	charged timeline
	// inUse is the number of units that count against the limit, times the length of the window in ms.
	inUse int64
}

// advance begins the next millisecond, and returns how many units can be admitted in it.
func (l *centralLimiter) advance() int64 {
	period := l.Window.Milliseconds()
	if l.Strategy == strategy.GCRA {
		l.inUse = max(0, l.inUse-int64(l.Limit))
	} else if oldest := len(l.charged) - int(period); oldest >= 0 {
		l.inUse -= l.charged[oldest] * period
	}
	return (int64(l.Limit)*period - l.inUse) / period
}

// charge ends the millisecond, in which n units were admitted.
func (l *centralLimiter) charge(n int64) {
	l.charged, l.inUse = append(l.charged, n), l.inUse+n*l.Window.Milliseconds()
}

// refillResult is like result for a Strategy. One central limiter decides the same requests, and another
// replays the admissions.
func (t *simulation) refillResult() Result {
	r := Result{Counts: t.counts}
	central, replay := centralLimiter{Case: t.Case}, centralLimiter{Case: t.Case}
	ours, theirs := int64(t.counts.Admitted), int64(0)
	for ms, n := range t.arrivals {
		n = min(n, central.advance())
		central.charge(n)
		if t.isMeasured(clock.Nanos(ms) * clock.NanosPerMilli) {
			theirs += n
		}
	}
	for _, n := range t.admissions {
		r.Over = max(r.Over, n-replay.advance())
		replay.charge(n)
	}
	r.FalseDenials, r.Used = int(max(0, theirs-ours)), float64(ours)/float64(max(1, theirs))
	return r
}
