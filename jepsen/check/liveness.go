package check

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

// settleTime is the time after the faults that is excluded from latencies, because requests that
// were blocked by the faults complete during it.
const settleTime = time.Second

// liveness checks I10: after the faults an exchange succeeds soon, all nodes
// catch up, and exchanges are as fast as before, within reason.
func liveness(x *Case, p *problems) {
	var before, after []time.Duration
	first := history.Never
	for _, o := range x.ops {
		if o.Kind != history.KindExchange || o.Outcome != history.OK {
			continue
		}
		switch {
		case o.At >= x.Phases.Warm && o.Ended < x.Phases.Faults:
			before = append(before, o.Ended.Sub(o.At))
		case o.At >= x.Phases.Healed.Add(settleTime) && o.At < x.Phases.Quiet:
			after = append(after, o.Ended.Sub(o.At))
		}
		if o.Ended >= x.Phases.Healed {
			first = min(first, o.Ended)
		}
	}
	if first == history.Never || first.Sub(x.Phases.Healed) > x.Need.FirstReply {
		p.add(Problem{At: x.Phases.Healed}, "no exchange was answered within %v of the end of the faults", x.Need.FirstReply)
	} else {
		p.stat("first reply after the faults", "%v", first.Sub(x.Phases.Healed).Round(time.Millisecond))
	}
	if x.Digests != nil {
		p.stat("all nodes at one index", "after %v", x.Digests.Took.Round(time.Millisecond))
		if x.Digests.Took > x.Need.CatchUp {
			p.add(Problem{At: x.Phases.Quiet}, "the nodes took %v to catch up, want at most %v", x.Digests.Took, x.Need.CatchUp)
		}
	}
	x.checkClientsRecovered(p)
	p99, then := percentile(before, 99), percentile(after, 99)
	p.noteEvidence(min(len(x.Faults), len(after)))
	p.stat("p99 before and after", "%v and %v", p99.Round(time.Microsecond), then.Round(time.Microsecond))
	if len(after) == 0 {
		p.add(Problem{At: x.Phases.Healed}, "no exchange was made after the faults")
	}
	if most := max(x.Need.SlowFloor, time.Duration(x.Need.SlowFactor*float64(p99))); then > most {
		p.add(Problem{At: x.Phases.Healed}, "the p99 of exchanges is %v after the faults and was %v before: want at most %v",
			then, p99, most)
	}
}

// minRequestsAfterFaults is the number of requests after the faults from which on a client must have received a
// response.
const minRequestsAfterFaults = 5

// checkClientsRecovered checks that every client that received responses before the faults, and
// keeps sending requests, also receives a response after them. The client may have to start over to
// get one.
func (x *Case) checkClientsRecovered(p *problems) {
	for _, c := range x.History {
		before, asked, answered := false, 0, 0
		for i := range c.Ops {
			switch o := &c.Ops[i]; {
			case o.Kind != history.KindExchange:
			case o.At < x.Phases.Faults:
				before = before || o.Outcome == history.OK
			case o.At >= x.Phases.Healed.Add(settleTime):
				asked++
				if o.Outcome == history.OK {
					answered++
				}
			}
		}
		if before && asked >= minRequestsAfterFaults && answered == 0 {
			p.add(Problem{At: x.Phases.Healed, Client: c.Client}, "%s asked %d times after the faults, and was never answered",
				c.Client, asked)
		}
	}
}

// percentile returns the value below which about so many percent lie, 0 of none.
func percentile(all []time.Duration, percent int) time.Duration {
	if len(all) == 0 {
		return 0
	}
	slices.Sort(all)
	return all[min(len(all)-1, len(all)*percent/100)]
}
