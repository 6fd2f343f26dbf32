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

// An import could fill the rest of a disk, so it is refused first, although an operator asks for it.
func TestAuditedKeyChangesAreNewWork(t *testing.T) {
	set := &fsm.Audited{Command: &fsm.Idempotent{Command: &fsm.SetKeys{}}}
	if got := necessityOf(fsm.OnBehalfOf("ann", set)); got != newWork {
		t.Errorf("a change to keys has the necessity %d", got)
	}
	if got := necessityOf(&fsm.Audited{Command: fsm.SetBounds{}}); got != essential {
		t.Errorf("a change to bounds has the necessity %d", got)
	}
}
