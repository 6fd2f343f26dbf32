package quota

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/edgehook"
)

// Rounding a TTL down to whole seconds usually hides a missing allowance, so this test tries every phase of a second.
func TestLateAssignmentEndsWithItsLease(t *testing.T) {
	const delay, drift, until = 100 * time.Millisecond, 500, 4 * time.Second
	st := &stream{Service: &Service{cfg: Config{DeliveryDelay: delay}}}
	for now := instant(0); now < time.Second; now += time.Millisecond {
		ttl := st.ttl(&edgehook.Grant{Credits: 1, Until: clock.Nanos(until), Drift: drift}, now)
		if end := now + delay + ttl + ttl*drift/1_000_000; ttl == 0 || end > until {
			t.Fatalf("an assignment that is sent at %v has the TTL %v, and may last until %v", now, ttl, end)
		}
	}
}
