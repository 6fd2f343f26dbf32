package fsm

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// After any history, a leader that writes entries only at the times of NextExpiry and NextSweep
// misses nothing, and comes to rest.
func TestEntriesWhenDueSuffice(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		_, m := drawLog(t, 30, DefaultSettings())
		held := func() int {
			return m.concurrency.slots.Len() + m.concurrency.tickets.Len() + m.concurrency.sharedLimits.Len()
		}
		apply(t, m, m.Now())
		for entries := 0; ; entries++ {
			expiry, sweep := m.NextExpiry(), m.NextSweep()
			due := min(expiry, sweep)
			if due == clock.MaxInstant {
				break
			}
			if entries == 1000 {
				t.Fatalf("at %d an entry is still due at %d", m.Now(), due)
			}
			before := held()
			apply(t, m, max(0, due-1))
			if held() != before {
				t.Fatalf("a slot, ticket or share expired at %d, NextExpiry was %d", m.Now(), expiry)
			}
			apply(t, m, due, Sweep{})
		}
		budgets, edges := m.Sizes()
		for _, b := range m.ledgers.all(&m.state) {
			if b.Window().End == clock.MaxInstant { // A prepaid balance is never swept.
				budgets--
			}
		}
		if held() != 0 || budgets != 0 || edges != 0 || m.idempotency.responses.Len() != 0 {
			t.Fatalf("nothing is due, but %d slots, tickets and shares, %d keys, %d sessions and %d responses are left",
				held(), budgets, edges, m.idempotency.responses.Len())
		}
	})
}
