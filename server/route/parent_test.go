package route

import (
	"log/slog"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/transport"
)

// The SDK takes PARENT_UNREACHABLE as final, so a fault of one node must have another reason.
func TestNodeWithoutALinkSendsItsClientsElsewhere(t *testing.T) {
	var applied transport.Applied
	applied.ForwardToRoot = true
	err := rpcerr.Public(new(Router).errorOf(&applied), slog.New(slog.DiscardHandler))
	if got := reason.Of(err); got != reason.Forward {
		t.Errorf("the reason is %q, want %q", got, reason.Forward)
	}
}
