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

// sign sends AnswersHeader.
func (d *door) sign(ctx context.Context, c *call) {
	if c.once != "" {
		// fails only once the answer is on its way
		_ = grpc.SetHeader(ctx, metadata.Pairs(reason.AnswersHeader, d.node.Replica().Notice().ClusterID+" "+c.once))
	}
}

// maxIdempotencyKey bounds a key, in bytes. A UUID has 36.
const maxIdempotencyKey = 64

// onceKey returns the idempotency key of a call: that in the field of its request or in
// its metadata, "" if there is none. A malformed key is refused, since the client relies
// on it.
func onceKey(ctx context.Context, field string) (string, error) {
	key := field
	for _, k := range metadata.ValueFromIncomingContext(ctx, reason.IdempotencyHeader) {
		switch {
		case k == "":
			return "", badKey(k, "1 to 64 printable ASCII characters")
		case key != "" && key != k:
			return "", badKey(k, fmt.Sprintf("the one key that the call has elsewhere, %.64q", key))
		}
		key = k
	}
	if len(key) > maxIdempotencyKey {
		return "", badKey(key[:maxIdempotencyKey]+"...", "at most 64 characters")
	}
	for _, c := range []byte(key) {
		if c < ' ' || c > '~' {
			return "", badKey(key, "printable ASCII characters")
		}
	}
	return key, nil
}

func badKey(value, want string) error {
	return &fsm.FieldError{Field: "idempotency_key", Value: fmt.Sprintf("%q", value), Want: want}
}

// onceOnly puts a command into a Once if its call has an idempotency key. The key is scoped to the
// method, the caller and the policy. Only a hash of the four enters the log.
func (c *call) onceOnly(cmd fsm.Command) fsm.Command {
	if c.once == "" || mutant.Active(mutant.KeyIgnored) {
		return cmd
	}
	return &fsm.Once{ID: hashParts(c.rpc, string(c.scope), c.policy(), c.once), Do: cmd}
}

// doubted returns the error of a call whose last try failed, when an earlier
// try had an unknown outcome: so has the whole call.
func doubted(err error) error {
	for _, nothing := range []error{transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrOverloaded} {
		if errors.Is(err, nothing) {
			return fmt.Errorf("%w: of an earlier try; the last one: %w", transport.ErrOutcomeUnknown, err)
		}
	}
	return err
}
