package route

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/transport"
)

// A Call is one request on its way to the node that executes it, together with what every kind of request needs on
// that way. It is embedded in a ChargeCall or a MessageCall, and must not be copied.
type Call struct {
	// Request is the ChargeCall or the MessageCall that embeds this Call.
	Request Request
	// number identifies the operation between nodes, and method is the method for which the caller is authorized.
	number   uint32
	method   string
	priority admission.Priority

	// owner is the caller against whose part of the bounds the call counts.
	owner bound.Owner
	// scope identifies the caller to whom the idempotency key belongs; see incoming.CallerScope. reservationOwner does the same
	// for a reservation or a Settle; see the same field of tkcoordv1.Call.
	scope, reservationOwner []byte
	// policies lists the policies whose slots, reservations or counts the call may change; see Router.Confine. An empty
	// list allows all policies.
	policies []string
	// fleetDigest is incoming.Call.FleetDigest.
	fleetDigest []byte
	// KeyChange is the zero value unless the call changes keys.
	KeyChange KeyChange

	// idempotencyKey is empty if the request has no idempotency key.
	idempotencyKey string
	// batch and position identify an item of a batch, which needs no idempotency key. batch is nil
	// for all other calls. Its sequence ID is scoped to the caller, and the items of a batch share it.
	batch    *tkcoordv1.BatchHeader
	position uint32
	// mayHaveRun is true once an attempt has ended with an unknown outcome.
	mayHaveRun bool
	// freedKeys has the keys to which a settlement may give units back. The leader wakes their queues when it has been applied.
	freedKeys []transport.KeyChange

	// linger is how long the call may wait at the leader to share a log entry with other commands.
	linger time.Duration
	// maxPark bounds how long the call may wait for recalls. If it is 0, only its deadline does.
	maxPark time.Duration
	// deadline is decide.Request.Deadline.
	deadline time.Time
	// trace is the encoded span of the node that forwarded the call, or nil if the call is not traced.
	trace []byte

	// err is the error of the latest execution at this node, or of an attempt that was made together with others.
	// Without an error, Request has the response.
	err error
	// index is the log index of the entry that decided the call or, for a read, of the last entry applied before the read.
	// clock is the cluster time of the decision or read. Both are 0 if the cluster did not decide the call.
	index uint64
	clock clock.Millis
	// wait is not nil if the result is a denial that a recall may reverse; see Router.awaitRecall.
	wait *fsm.Wait
}

// A Request is the typed request of a Call, and receives its response. The path of a call uses it through these methods.
// Only the leader's rules for floods and wait queues ask for a ChargeCall.
type Request interface {
	// Value returns the *fsm.Charge or the protobuf message.
	Value() any
	// firstPolicy returns the name of the first policy in the request, or "" if the request names none.
	firstPolicy() string
	// countKeys returns the number of keys, slots or budgets that the request names.
	countKeys() int
	// isRead reports whether the leader answers the request from its state, without a log entry.
	isRead() bool
	// isIdempotent reports whether a repetition of the request would have no effect, even if the cluster did not recognize it.
	isIdempotent() bool
	// isSingle reports whether the request may wait for those of other callers; see transport.Request.Single.
	isSingle() bool
	// isUselessAfterDeadline reports whether the request is useless unless its caller gets the response. One that reports
	// a cost, or that gives something back, is not.
	isUselessAfterDeadline() bool
	// isConfinedByLeader reports whether the request can affect policies that it does not name; see Router.Confine.
	isConfinedByLeader() bool

	// requirePolicies returns nil if all policies of the request exist and support it, and otherwise their status error.
	requirePolicies(*catalog.Snapshot) error
	// buildCommand returns the command for a write whose policies exist. If the request needs no command,
	// buildCommand stores the response and returns nil.
	buildCommand(*Router) (fsm.Command, error)
	// storeApplied stores the response for the result of that command.
	storeApplied(*Router, *transport.Applied) error
	// read answers a read from this node's replica, and stores the response.
	read(*Router) error

	// encodeRequest returns the message that stands for the request between nodes, and sets the fields of w that only this
	// kind of request has. encodeResponse does the same for the response, and decodeResponse is its reverse.
	encodeRequest(w *tkcoordv1.Call) proto.Message
	encodeResponse(w *tkcoordv1.Reply) (proto.Message, error)
	decodeResponse(w *tkcoordv1.Reply) error
	// adaptFromParent adjusts the times and the IDs in the parent's response for this cluster.
	// transit is the round-trip time to the parent.
	adaptFromParent(transit time.Duration)
}

// Method returns the method for which the caller of c must be authorized.
func (c *Call) Method() string { return c.method }

// FleetDigest returns the incoming.Call.FleetDigest of the caller of c.
func (c *Call) FleetDigest() []byte { return c.fleetDigest }

// Err returns the error that Router.ExecuteRelayed has stored in c.
func (c *Call) Err() error { return c.err }

// isKeyCall reports whether c belongs to the Keys service.
func (c *Call) isKeyCall() bool { return methods.IsKeys(c.method) }

// isRepeatable reports whether the call can be sent again without being counted twice, because a
// repetition has no effect or because the cluster recognizes it.
func (c *Call) isRepeatable() bool {
	isRecognized := c.batch != nil || c.idempotencyKey != ""
	return isRecognized || c.Request.isIdempotent()
}

// wrapCommand returns the command for the log that executes cmd on behalf of the caller of c, and
// only once if c has an idempotency key or is an item of a batch.
func (c *Call) wrapCommand(cmd fsm.Command, storesDenial bool) (fsm.Command, error) {
	cmd, err := c.identify(cmd, storesDenial)
	if err != nil {
		return nil, err
	}
	return fsm.OnBehalfOf(c.owner, cmd), nil
}

// identify wraps cmd in the command by which the log recognizes a repetition of c, if there is one.
func (c *Call) identify(cmd fsm.Command, storesDenial bool) (fsm.Command, error) {
	if c.batch == nil {
		return c.makeIdempotent(cmd, storesDenial), nil
	}
	return wire.SequencedCommand(c.batch, c.position, cmd)
}

// makeIdempotent wraps cmd so that it is executed only once, if the call has an idempotency key.
// The key is scoped to the method, the caller and the policy. Only a hash of these four values
// enters the log. storesDenial is decide.Once.StoresDenial.
func (c *Call) makeIdempotent(cmd fsm.Command, storesDenial bool) fsm.Command {
	if c.idempotencyKey == "" {
		return cmd
	}
	return &fsm.Idempotent{Key: c.scopedKey(), Command: cmd, StoresDenial: storesDenial}
}

// scopedKey returns the hash under which the log knows the call's idempotency key.
func (c *Call) scopedKey() fsm.IdempotencyKey {
	method := c.method
	if strings.HasPrefix(c.idempotencyKey, decide.GeneratedKeyPrefix) {
		method = ""
	}
	return incoming.Hash(method, string(c.scope), c.Request.firstPolicy(), c.idempotencyKey)
}

// cannotWait reports whether c is useless if it takes the given time, because its caller will have left.
func (c *Call) cannotWait(ctx context.Context, duration time.Duration) bool {
	isTooSoon := func(deadline time.Time) bool { return !deadline.IsZero() && time.Until(deadline) < duration }
	end, _ := ctx.Deadline()
	willHaveLeft := isTooSoon(end) || isTooSoon(c.deadline)
	return willHaveLeft && c.Request.isUselessAfterDeadline()
}
