package check

import (
	"reflect"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

func TestFencingTokensAreJudged(t *testing.T) {
	for _, tt := range []struct {
		held []history.Held
		bad  bool
	}{
		{[]history.Held{{Wrote: 1}, {Refused: true}, {}, {Wrote: 2}}, false},
		{[]history.Held{{Wrote: 1}, {Wrote: 1}}, true},
		{[]history.Held{{Refused: true, StillHeld: true}}, true},
	} {
		var p problems
		guards(&Case{Story: &Story{books: &books{}}, History: history.History{{Held: tt.held}}}, &p)
		if found := !reflect.ValueOf(p).IsZero(); found != tt.bad {
			t.Errorf("%+v: %+v", tt.held, p)
		}
	}
}
