package check

import (
	"reflect"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

func TestFencingTokensAreJudged(t *testing.T) {
	for _, tt := range []struct {
		held []history.SlotHold
		bad  bool
	}{
		{[]history.SlotHold{{Wrote: 1}, {Refused: true}, {}, {Wrote: 2}}, false},
		{[]history.SlotHold{{Wrote: 1}, {Wrote: 1}}, true},
		{[]history.SlotHold{{Refused: true, StillHeld: true}}, true},
	} {
		var p problems
		concurrencyShares(&Case{Replayed: &ReplayedLog{oracle: &oracle{}}, History: history.History{{Held: tt.held}}}, &p)
		if found := !reflect.ValueOf(p).IsZero(); found != tt.bad {
			t.Errorf("%+v: %+v", tt.held, p)
		}
	}
}
