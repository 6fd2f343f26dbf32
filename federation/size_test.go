package federation

import (
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
)

// shared returns the view of a budget of 1,000 credits per minute that three regions share. This
// region needs about 2 more credits in the window.
func shared() view {
	v := view{budget: &budget{}, now: 59_000, roundTrip: 10, timeLeft: 1000, windowLength: 60_000, expect: 120, rate: 0.002}
	v.Limit, v.ParentLeft, v.AllHolders = 1000, 480, escrow.Outlook{Demand: 1000, Holders: 3}
	return v
}

func TestNoTripToReturnNegligibleSurplus(t *testing.T) {
	for spare, returns := range map[escrow.Credits]bool{12: false, 20: true} {
		v := shared()
		v.spare = spare
		if v.creditsToKeep() < spare != returns {
			t.Errorf("keeps %d of %d, and a negligible surplus is %d", v.creditsToKeep(), spare, v.negligibleSurplus())
		}
	}
}

func TestNoTripForOneOrTwoCredits(t *testing.T) {
	for hold, asks := range map[escrow.Credits]bool{2: false, 3: true} {
		if v := shared(); v.isLow(0, hold) != asks {
			t.Errorf("asks in advance for %d: %t", hold, !asks)
		}
	}
}

func TestNoTripAfterAnUnusedWindow(t *testing.T) {
	for out, asks := range map[escrow.Credits]bool{0: false, 1: true} {
		v := shared()
		v.ended, v.Outstanding = true, out
		if _, ok := v.leaseRequest(); ok != asks {
			t.Errorf("with %d outstanding, asks for the next window: %t", out, ok)
		}
	}
}
