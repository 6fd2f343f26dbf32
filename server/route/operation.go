package route

import (
	"context"
	"fmt"
	"path"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/methods"
	"github.com/tkcoord/tkcoord/transport"
)

// An Operation describes how the leader executes the protobuf requests of type Q, whose responses have the type R. A write
// has toCommand and toResponse, and a read has read. The other functions are for operations that need more than that, and may be nil.
type Operation[Q, R proto.Message] struct {
	// number and method are the arguments of define.
	number uint32
	method string
	// needs, unless it is nil, is the operation that the request's policy must support.
	needs *policy.Operation

	// toCommand converts a request to a state machine command. Its error must be a status error or a validation error. If
	// the request needs no command, toCommand returns nil, and toResponse is called with a nil result.
	toCommand func(*Router, *Call, Q) (fsm.Command, error)
	// toResponse converts the applied result to the response.
	toResponse func(*Router, Q, *transport.Applied) (R, error)
	// read answers a request from the leader's state, which it must get with Router.readReplica.
	read func(*Router, *Call, Q) (R, error)

	// prepare completes a new call of a client.
	prepare func(*Call, *incoming.Call, Q)
	// countKeys implements Request.countKeys. Without it, a request has one key.
	countKeys func(Q) int
	// isUselessAfterDeadline and isConfinedByLeader are the results of those methods of Request. The calls of Keys are always confined.
	isUselessAfterDeadline, isConfinedByLeader bool
	// endsDenials reports whether a response may have ended denials that nodes repeat, which must stop before it is sent.
	endsDenials func(R) bool
	// allowInShadow returns the response for a request that nobody could decide, under a policy in shadow mode.
	allowInShadow func(*Router, *catalog.Entry) R

	// dispatchInRegion replaces MessageCall.dispatchByPolicy, for a request whose owner does not follow from its policy.
	dispatchInRegion func(context.Context, *Router, *MessageCall[Q, R]) error
	// adaptFromParent implements Request.adaptFromParent.
	adaptFromParent func(res R, transit time.Duration)
	// awaitHomes waits, at the root, until the homes of the keys know the change that the call has made.
	awaitHomes func(context.Context, *Router, *MessageCall[Q, R])
}

// define completes and registers an operation. Nodes identify a forwarded call by number, which must therefore never
// change. method is the method for which the caller must be authorized.
func define[Q, R proto.Message](number uint32, method string, op *Operation[Q, R]) *Operation[Q, R] {
	op.number, op.method = number, method
	register(number, method, op.decodeCall)
	return op
}

// A registeredOperation is what a node needs in order to accept a forwarded call.
type registeredOperation struct {
	method   string
	priority admission.Priority
	// decode returns a call with the request and its options. DecodeCall sets the other fields.
	decode func(*tkcoordv1.Call) (*Call, error)
}

// operations has the charges and all Operations by their numbers. It is read-only after the initialization of the package.
var operations = make(map[uint32]registeredOperation)

func register(number uint32, method string, decode func(*tkcoordv1.Call) (*Call, error)) {
	if _, isTaken := operations[number]; isTaken {
		panic(fmt.Sprintf("route: two operations have the number %d", number))
	}
	operations[number] = registeredOperation{method, methods.Priority(method), decode}
}

// newMessage returns an empty message of the type M.
func newMessage[M proto.Message]() M {
	var none M
	return none.ProtoReflect().New().Interface().(M)
}

// contractName returns the name of a method as it appears in the error messages of the ThrottleKit
// contract, such as "checkMany".
func contractName(method string) string {
	name := path.Base(method)
	return strings.ToLower(name[:1]) + name[1:]
}
