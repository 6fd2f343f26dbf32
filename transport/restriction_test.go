package transport

import (
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// The commands of authenticated callers are wrapped, which must not turn their renewals into new work.
func TestNecessityOfCommandsOnBehalfOfACaller(t *testing.T) {
	for _, cmd := range []fsm.Command{&fsm.Exchange{}, &fsm.RegionExchange{}, fsm.Acquire{Token: 1}, fsm.Acquire{}, fsm.ReleaseTicket{}} {
		if got, want := necessityOf(fsm.OnBehalfOf("shop", cmd)), necessityOf(cmd); got != want {
			t.Errorf("%T on behalf of a caller has necessity %d, want %d", cmd, got, want)
		}
	}
}
