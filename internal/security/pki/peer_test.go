package pki

import (
	"testing"
	"time"
)

// RFC 5280 gives certificates that never expire the year 9999. A delay that is not positive would
// keep one processor busy for each of their connections.
func TestCertificateWithoutExpiryIsNotVerifiedInALoop(t *testing.T) {
	if got := verifyDelay(time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)); got != RecheckInterval {
		t.Errorf("the delay is %v, want %v", got, RecheckInterval)
	}
}
