package fsm

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// A session stays ended when its caller is dropped from the list.
func TestSessionEpochNeverReturns(t *testing.T) {
	m := New()
	signOut := func(caller bound.Owner) {
		m.index++
		m.applySignOut(SignOut{caller})
	}
	ended, ofBob := m.SessionEpoch("ann"), m.SessionEpoch("bob")
	signOut("ann")
	if m.SessionEpoch("bob") != ofBob {
		t.Error("the sign-out of ann has ended the session of bob")
	}
	for i := range maxSignOuts + 2 {
		if m.SessionEpoch("ann") == ended {
			t.Fatalf("the session of ann is valid again after %d other sign-outs", i)
		}
		signOut(bound.Owner(fmt.Sprint(i)))
	}
	if len(m.signOuts) != maxSignOuts {
		t.Errorf("%d sign-outs are remembered, want %d", len(m.signOuts), maxSignOuts)
	}
}
