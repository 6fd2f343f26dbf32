package check

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

func TestSlowDiskService(t *testing.T) {
	const lasts = DegradedGrace + DegradedProof
	for name, tt := range map[string]struct {
		lasts, slowFor time.Duration   // of the fault, and of the slow service for one of two clients
		outcome        history.Outcome // of the slow exchanges
		took           time.Duration
		wantOK         bool
	}{
		"relieved in time":   {lasts, DegradedGrace - time.Second, history.OK, DegradedWrite, true},
		"never relieved":     {lasts, lasts, history.OK, DegradedWrite, false},
		"quick failures":     {lasts, lasts, history.Fail, time.Millisecond, false},
		"too short to judge": {DegradedGrace, lasts, history.OK, DegradedWrite, true},
	} {
		x := &Case{Faults: []Fault{{Nemesis: DegradedLeader, To: history.Time(tt.lasts)}}}
		x.Phases.End, x.Need.SlowFloor = history.Never, time.Hour // as in an untimed run
		for at := history.Time(0); at < history.Time(lasts); at += 100 * ms {
			good := history.Op{Client: "e1", Call: history.Call{At: at, Kind: history.KindExchange}, Ended: at + ms, Outcome: history.OK}
			other := good
			other.Client = "e2"
			if at < history.Time(tt.slowFor) {
				other.Ended, other.Outcome = at.Add(tt.took), tt.outcome
			}
			x.ops = append(x.ops, &good, &other)
		}
		var p problems
		slowDiskService(x, &p)
		if (p.found == 0) != tt.wantOK {
			t.Errorf("%s: the problems are %+v", name, p.list)
		}
	}
}
