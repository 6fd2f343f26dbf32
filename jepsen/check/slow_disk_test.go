package check

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

func TestSlowDiskService(t *testing.T) {
	const lasts, untimed = DegradedGrace + DegradedProof, time.Hour
	for name, tt := range map[string]struct {
		lasts, slowFor time.Duration   // of the fault, and of the slow service for one of two clients
		outcome        history.Outcome // of the slow exchanges
		took           time.Duration
		silentFrom     time.Duration // when the second client stops sending
		slowFloor      time.Duration
		wantOK         bool
	}{
		"relieved in time":           {lasts, DegradedGrace - time.Second, history.OK, DegradedWrite, lasts, time.Second, true},
		"never relieved":             {lasts, lasts, history.OK, DegradedWrite, lasts, untimed, false},
		"quick failures":             {lasts, lasts, history.Fail, time.Millisecond, lasts, untimed, false},
		"a client falls silent":      {lasts, 0, history.OK, 0, DegradedGrace - time.Second, untimed, false},
		"a few slow ones, untimed":   {lasts, DegradedGrace + time.Second, history.OK, DegradedWrite, lasts, untimed, true},
		"a few slow ones, timed":     {lasts, DegradedGrace + time.Second, history.OK, DegradedWrite, lasts, time.Second, false},
		"a fault too short to judge": {DegradedGrace, 0, history.OK, 0, lasts, untimed, false},
	} {
		x := &Case{Faults: []Fault{{Nemesis: DegradedLeader, To: history.Time(tt.lasts)}}}
		x.Phases.End, x.Need.SlowFloor = history.Never, tt.slowFloor
		for at := history.Time(0); at < history.Time(lasts); at += 100 * ms {
			good := history.Op{Client: "e1", Call: history.Call{At: at, Kind: history.KindExchange}, Ended: at + ms, Outcome: history.OK}
			other := good
			other.Client = "e2"
			if at < history.Time(tt.slowFor) {
				other.Ended, other.Outcome = at.Add(tt.took), tt.outcome
			}
			x.ops = append(x.ops, &good)
			if at < history.Time(tt.silentFrom) {
				x.ops = append(x.ops, &other)
			}
		}
		var p problems
		slowDiskService(x, &p)
		if (p.found == 0) != tt.wantOK {
			t.Errorf("%s: the problems are %+v", name, p.list)
		}
	}
}
