package route

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/transport"
)

// PauseKey is the operation that pauses a key.
var PauseKey = define(27, tkcoordv1.Keys_PauseKey_FullMethodName, &Operation[*tkcoordv1.PauseKeyRequest, *tkcoordv1.PauseKeyResponse]{
	toCommand: pauseCommand, toResponse: pauseResponse, awaitHomes: awaitHomeOfPause,
})

func pauseCommand(r *Router, _ *Call, req *tkcoordv1.PauseKeyRequest) (fsm.Command, error) {
	duration, err := wire.PauseDuration(req, time.Now())
	if err != nil {
		return nil, err
	}
	cmd := &fsm.PauseKey{Policy: req.Policy, Duration: duration}
	r.node.Replica().Query(func(m *fsm.Machine) { cmd.Key, cmd.Requested = resolveKey(m, req) })
	return cmd, cmd.Validate()
}

func pauseResponse(_ *Router, _ *tkcoordv1.PauseKeyRequest, a *transport.Applied) (*tkcoordv1.PauseKeyResponse, error) {
	return &tkcoordv1.PauseKeyResponse{PausedUntilMs: int64(a.PausedUntil)}, nil
}

func awaitHomeOfPause(ctx context.Context, r *Router, c *MessageCall[*tkcoordv1.PauseKeyRequest, *tkcoordv1.PauseKeyResponse]) {
	_, c.Out.PendingHomes = r.awaitReturns(ctx, &c.Call, []KeyRequest{c.In}, nil)
}
