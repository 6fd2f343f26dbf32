package rpc

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/mutant"
	"github.com/tkcoord/tkcoord/transport"
)

// maxIdempotencyKey is the maximum length of an idempotency key in bytes. A UUID has 36.
const maxIdempotencyKey = 64

// idempotencyKeyOf returns the idempotency key from the request's field or from the metadata in
// ctx, or "" if there is none. A malformed or conflicting key is an error and is not ignored,
// because the client relies on it.
func idempotencyKeyOf(ctx context.Context, field string) (string, error) {
	key := field
	for _, k := range metadata.ValueFromIncomingContext(ctx, reason.IdempotencyHeader) {
		switch {
		case k == "":
			return "", badIdempotencyKey(k, "1 to 64 printable ASCII characters")
		case key != "" && key != k:
			return "", badIdempotencyKey(k, fmt.Sprintf("the same key as elsewhere in the request, %.64q", key))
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

// makeIdempotent wraps cmd so that it is executed only once, if the call has an idempotency key.
// The key is scoped to the method, the caller and the policy. Only a hash of these four values
// enters the log.
func (c *call) makeIdempotent(cmd fsm.Command) fsm.Command {
	if c.idempotencyKey == "" || mutant.Active(mutant.KeyIgnored) {
		return cmd
	}
	key := hashParts(c.fullMethod, string(c.scope), c.policy(), c.idempotencyKey)
	return &fsm.Idempotent{Key: key, Command: cmd, StoresDenial: c.storesDenial}
}

// keepOutcomeUnknown adjusts the error of a retry that follows an attempt with an unknown outcome.
// If err says that the retry had no effect, the outcome of the call as a whole is still unknown.
func keepOutcomeUnknown(err error) error {
	for _, notExecuted := range []error{transport.ErrNotLeader, transport.ErrNotProposed, transport.ErrOverloaded, transport.ErrNoSpace} {
		if errors.Is(err, notExecuted) {
			return fmt.Errorf("%w: an earlier attempt may have taken effect, and the last attempt failed: %w",
				transport.ErrOutcomeUnknown, err)
		}
	}
	return err
}
