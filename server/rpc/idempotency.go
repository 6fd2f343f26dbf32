package rpc

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// sendAnswersHeader sends ResponseToHeader.
func (d *dispatcher) sendAnswersHeader(ctx context.Context, c *call) {
	if c.idempotencyKey != "" {
		// fails only once the answer is on its way
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.ResponseToHeader, d.node.Replica().Notice().ClusterID+" "+c.idempotencyKey))
	}
}

// maxIdempotencyKey bounds a key, in bytes. A UUID has 36.
const maxIdempotencyKey = 64

// idempotencyKeyOf returns the idempotency key of a call: that in the field of its request or in
// its metadata, "" if there is none. A malformed key is refused, since the client relies
// on it.
func idempotencyKeyOf(ctx context.Context, field string) (string, error) {
	key := field
	for _, k := range metadata.ValueFromIncomingContext(ctx, reason.IdempotencyHeader) {
		switch {
		case k == "":
			return "", badIdempotencyKey(k, "1 to 64 printable ASCII characters")
		case key != "" && key != k:
			return "", badIdempotencyKey(k, fmt.Sprintf("the one key that the call has elsewhere, %.64q", key))
		}
		key = k
	}
	if len(key) > maxIdempotencyKey {
		return "", badIdempotencyKey(key[:maxIdempotencyKey]+"...", "at most 64 characters")
	}
	for _, c := range []byte(key) {
		if c < ' ' || c > '~' {
			return "", badIdempotencyKey(key, "printable ASCII characters")
		}
	}
	return key, nil
}

func badIdempotencyKey(value, want string) error {
	return &fsm.FieldError{Field: "idempotency_key", Value: fmt.Sprintf("%q", value), Want: want}
}

// makeIdempotent puts a command into a Once if its call has an idempotency key. The key is scoped to the
// method, the caller and the policy. Only a hash of the four enters the log.
func (c *call) makeIdempotent(cmd fsm.Command) fsm.Command {
	if c.idempotencyKey == "" || mutant.Active(mutant.KeyIgnored) {
		return cmd
	}
	return &fsm.Idempotent{Key: hashParts(c.fullMethod, string(c.scope), c.policy(), c.idempotencyKey), Command: cmd}
}

// keepOutcomeUnknown returns the error of a call whose last try failed, when an earlier
// try had an unknown outcome: so has the whole call.
func keepOutcomeUnknown(err error) error {
	for _, notExecuted := range []error{transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrOverloaded} {
		if errors.Is(err, notExecuted) {
			return fmt.Errorf("%w: of an earlier try; the last one: %w", transport.ErrOutcomeUnknown, err)
		}
	}
	return err
}
