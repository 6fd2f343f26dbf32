// Package incoming describes the call that a node is serving: who has made it, and the options in its
// headers. Package guard fills that in from the headers of each protocol, so that no later step depends on a protocol.
package incoming

import (
	"context"
	"fmt"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// A Call is what the context of a call carries. The zero Call stands for a call that the node makes on its own behalf.
type Call struct {
	// Caller is nil for the node itself. It may be shared by all calls of a connection.
	Caller *Caller
	// RegionOwner is the owner of a call that a region has forwarded, and is otherwise empty.
	RegionOwner bound.Owner

	// IdempotencyKeys has one element for each header with an idempotency key.
	IdempotencyKeys []string
	// FleetDigest is the digest of the secret that a caller of Fleet has presented, or nil.
	FleetDigest []byte
	// WantsIndex is true if the client has asked for reason.IndexHeader. It then expects the position
	// of its own decision in the log, so its request must not be answered from the cache of denials.
	WantsIndex bool
	// IsForApplication is true if the call has reason.ApplicationHeader.
	IsForApplication bool
	// IsForwarded is true if the call has ForwardedByHeader.
	IsForwarded bool
	// KeysRefusal is the status error that says why the caller may not see the keys of other callers' requests, or nil.
	// It is set only for Admin.GetTraffic and the methods of Observe, which can also answer without keys.
	KeysRefusal error
}

type callKey struct{}

// ownCall is the Call of a context that carries none.
var ownCall Call

// NewContext returns a child of ctx that carries c, which must not be modified afterwards.
func NewContext(ctx context.Context, c *Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

// FromContext returns the Call of ctx. The result is never nil, and must not be modified.
func FromContext(ctx context.Context) *Call {
	if c, ok := ctx.Value(callKey{}).(*Call); ok {
		return c
	}
	return &ownCall
}

// WithCaller returns a child of ctx for a call of c without headers. A nil c stands for the node itself.
func WithCaller(ctx context.Context, c *Caller) context.Context {
	return NewContext(ctx, &Call{Caller: c})
}

// CallerOf returns a copy of the caller of the call in ctx, or the zero Caller for the node's own calls.
func CallerOf(ctx context.Context) Caller {
	if c := FromContext(ctx).Caller; c != nil {
		return *c
	}
	return Caller{}
}

// OwnerOf returns the owner to which the call in ctx is charged.
func OwnerOf(ctx context.Context) bound.Owner {
	c := FromContext(ctx)
	if c.RegionOwner != "" {
		return c.RegionOwner
	}
	return c.Caller.Owner()
}

// Occupy charges one unit of a pool to the caller of ctx, until release is called. The error is a
// status with the reason Exhausted.
func Occupy(ctx context.Context, pool *capacity.Pool) (release func(), err error) {
	owner := OwnerOf(ctx)
	if err := pool.Acquire(owner, 1); err != nil {
		return nil, rpcerr.Exhausted(err)
	}
	return func() { pool.Release(owner, 1) }, nil
}

// maxIdempotencyKey is the maximum length of an idempotency key in bytes. A UUID has 36.
const maxIdempotencyKey = 64

// IdempotencyKey returns the idempotency key from the request's field or from the headers of
// the call in ctx, or "" if there is none. A malformed or conflicting key is an error and is not ignored,
// because the client relies on it.
func IdempotencyKey(ctx context.Context, field string) (string, error) {
	key := field
	for _, k := range FromContext(ctx).IdempotencyKeys {
		switch {
		case k == "":
			return "", badKey("idempotency_key", k, "1 to 64 printable ASCII characters")
		case key != "" && key != k:
			return "", badKey("idempotency_key", k, fmt.Sprintf("the same key as elsewhere in the request, %.64q", key))
		}
		key = k
	}
	if err := validateKey("idempotency_key", key); err != nil {
		return "", err
	}
	return key, nil
}

// ErrTwoIdentifiers refuses a request that has both a request ID and an idempotency key.
var ErrTwoIdentifiers = &fsm.FieldError{Field: "request_id", Value: "one together with an idempotency key", Want: "only one of them"}

// KeyOfRequestID returns the idempotency key that stands for the request ID of the call in ctx. No caller can name that key itself.
func KeyOfRequestID(ctx context.Context, id string) (string, error) {
	if len(FromContext(ctx).IdempotencyKeys) > 0 {
		return "", ErrTwoIdentifiers
	}
	return decide.GeneratedKeyPrefix + id, validateKey("request_id", id)
}

// validateKey returns an error if the named field has a malformed idempotency key or request ID.
func validateKey(field, key string) error {
	if len(key) > maxIdempotencyKey {
		return badKey(field, key[:maxIdempotencyKey]+"...", "at most 64 characters")
	}
	for _, c := range []byte(key) {
		if c < ' ' || c > '~' {
			return badKey(field, key, "printable ASCII characters")
		}
	}
	return nil
}

func badKey(field, value, want string) error {
	return &fsm.FieldError{Field: field, Value: fmt.Sprintf("%q", value), Want: want}
}

// DeadlineAfter converts a field time_left_ms that has arrived at begin. It returns the zero time for 0.
func DeadlineAfter(begin time.Time, ms uint32) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return begin.Add(time.Duration(ms) * time.Millisecond)
}
