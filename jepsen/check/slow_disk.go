package check

import (
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

// These constants describe the fault that slowDiskService judges.
const (
	// DegradedLeader names the nemesis that adds DegradedWrite to each write of the leader.
	DegradedLeader = "store-degraded-leader"
	DegradedWrite  = 1500 * time.Millisecond
	// DegradedGrace is the time after which the clients must have their usual service again, and
	// DegradedProof is how much longer the fault must last to be judged.
	DegradedGrace = 20 * time.Second
	DegradedProof = 4 * time.Second
)

// slowDiskService checks that a disk that stays slow stops delaying the clients. After DegradedGrace, most exchanges of each
// client must be acknowledged in half the time of one slow write, which no leader with that disk can do. In a timed run,
// 99% of all exchanges must also be acknowledged within Requirements.SlowFloor.
func slowDiskService(x *Case, p *problems) {
	isFirst := true
	for _, f := range x.Faults {
		from, to := f.From.Add(DegradedGrace), f.end(x)
		if f.Nemesis != DegradedLeader {
			continue
		}
		isTooShort := to.Sub(from) < DegradedProof
		if isTooShort && isFirst { // The end of a run may cut a later fault short.
			p.add(Problem{At: f.From}, "the disk of %v was slow for only %v, which is too short to judge", f.Targets, to.Sub(f.From))
		}
		isFirst = false
		if isTooShort {
			continue
		}
		const limit = DegradedWrite / 2
		var all []time.Duration
		var lastBad time.Duration // when the last exchange was sent that failed or was slow, counted from the start of the fault
		bad := 0
		byClient := map[string][]time.Duration{}
		for _, o := range x.ops {
			// An exchange that is sent just before the end of the fault may be served by the repaired disk.
			if o.Kind != history.KindExchange || o.At < f.From || o.At > to.Add(-limit) {
				continue
			}
			took := o.Ended.Sub(o.At)
			if o.Outcome != history.OK {
				took = time.Hour
			}
			if took > limit {
				lastBad = o.At.Sub(f.From)
			}
			if o.At < from {
				if byClient[o.Client] == nil {
					byClient[o.Client] = []time.Duration{} // A client that stops sending is judged too.
				}
				continue
			}
			all, byClient[o.Client] = append(all, took), append(byClient[o.Client], took)
			if took > limit {
				bad++
			}
		}
		p.stat("last slow or failed exchange", "%v after the disk of %v became slow", lastBad.Round(time.Millisecond), f.Targets)
		p.noteEvidence(len(all))
		p.stat("then", "%d exchanges, %d of them slow or failed", len(all), bad)
		if len(all) == 0 {
			p.add(Problem{At: from}, "no exchange was sent from %v after the disk of %v became slow", DegradedGrace, f.Targets)
		}
		for _, client := range slices.Sorted(maps.Keys(byClient)) {
			if len(byClient[client]) == 0 {
				p.add(Problem{At: from, Client: client},
					"%s sent no exchange from %v after the disk of %v became slow", client, DegradedGrace, f.Targets)
			} else if percentile(byClient[client], 50) > limit {
				p.add(Problem{At: from, Client: client},
					"%v after the disk of %v became slow, most exchanges of %s still fail or take over %v",
					DegradedGrace, f.Targets, client, limit)
			}
		}
		if percentile(all, 99) > x.Need.SlowFloor {
			p.add(Problem{At: from}, "%v after the disk of %v became slow, over 1%% of the exchanges still fail or take over %v",
				DegradedGrace, f.Targets, x.Need.SlowFloor)
		}
	}
}
