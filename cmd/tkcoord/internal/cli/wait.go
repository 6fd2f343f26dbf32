package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

// addWaitFlag adds --wait to a command that charges a request.
func addWaitFlag(cmd *cobra.Command) {
	cmd.Flags().Duration("wait", 0, "how long a request that does not fit may wait for its turn (default: a leaky bucket's maxDelay)")
}

// parseWaitFlag returns ChargeRequest.wait_ms for the flag of addWaitFlag.
func parseWaitFlag(cmd *cobra.Command) (waitMs *int64, _ error) {
	wait, err := cmd.Flags().GetDuration("wait")
	if wait < 0 {
		return nil, usagef("--wait: got %v, want at least 0s", wait)
	}
	if cmd.Flags().Changed("wait") {
		waitMs = new(wait.Milliseconds())
	}
	return waitMs, err
}

// undoTimeout bounds the call that gives back a request whose work will not run.
const undoTimeout = time.Second

// charge has the cluster decide a request, and waits for its turn if it may. Retries are charged only once. A
// request that the cluster could not decide is an error.
func (c *client) charge(ctx context.Context, req *tkcoordv1.ChargeRequest) (*tkcoordv1.ChargeResponse, error) {
	client := nodeclient.WaitingClient{
		Clock: new(nodeclient.NodeClock), Losses: new(nodeclient.LostTurns), Undo: c.undo,
		Call: func(ctx context.Context, attempt nodeclient.Attempt) (*tkcoordv1.ChargeResponse, error) {
			return callCharges(ctx, c, attempt)
		},
		Poll: func(ctx context.Context, attempt nodeclient.Attempt) (*tkcoordv1.ChargeResponse, error) {
			return callClusterWithin(ctx, c, c.timeout+tkcoordv1.MaxPoll, 0, retryDeduplicated,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.ChargeResponse, error) {
					return attempt(ctx, tkcoordv1.NewChargesClient(conn))
				})
		},
	}
	res, err := client.Charge(ctx, req)
	mayBeChargedInVain := client.Receipt != nil && !res.GetDecision().GetAllowed()
	if mayBeChargedInVain && canBeUndone(req) {
		c.undo(ctx, client.Receipt)
	}
	switch {
	case err == nil:
		return res, checkDecided(wire.DecisionFromProto(res.Decision))
	case client.HasQueued && ctx.Err() != nil:
		return nil, errInterrupted
	}
	return nil, err
}

// canBeUndone reports whether an undo may name req. An invalid request was never charged.
func canBeUndone(req *tkcoordv1.ChargeRequest) bool {
	charge, err := wire.ChargeFromProto(req)
	return err == nil && charge.CanBeUndone()
}

// undo tries to give back a request, even if ctx has ended. After a failure, the request may stay charged, as its own error says.
func (c *client) undo(ctx context.Context, r *nodeclient.Receipt) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	_, _ = callCharges(ctx, c, func(ctx context.Context, charges tkcoordv1.ChargesClient) (*tkcoordv1.UndoResponse, error) {
		return charges.Undo(ctx, r.Undo)
	})
}
