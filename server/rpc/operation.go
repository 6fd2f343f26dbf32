package rpc

import (
	"path"
	"strings"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// operations lists the methods that the dispatcher executes at the leader. Nodes identify a
// forwarded call by its index in this array, so the index of an operation must never change.
var operations = [...]*operation{
	1:  chargeOperation(throttlekitv1.RateLimiter_Check_FullMethodName),
	2:  chargeOperation(throttlekitv1.RateLimiter_Peek_FullMethodName),
	3:  readOperation(throttlekitv1.RateLimiter_Forecast_FullMethodName, policy.Forecast, readForecast),
	4:  chargeOperation(throttlekitv1.RateLimiter_Debit_FullMethodName),
	5:  writeOperation(throttlekitv1.RateLimiter_Admit_FullMethodName, policy.Admit, admitCommand, admitResponse),
	6:  writeOperation(throttlekitv1.RateLimiter_Release_FullMethodName, noPolicy, releaseCommand, releaseResponse),
	7:  writeOperation(throttlekitv1.RateLimiter_Heartbeat_FullMethodName, noPolicy, heartbeatCommand, heartbeatResponse),
	8:  writeOperation(throttlekitv1.Fleet_Reserve_FullMethodName, policy.FleetLease, reserveCommand, reserveResponse),
	9:  chargeOperation(throttlekitv1.RateLimiter_CheckMany_FullMethodName),
	10: writeOperation(tkcoordv1.Edge_Exchange_FullMethodName, noPolicy, exchangeCommand, exchangeResponse),
	11: writeOperation(tkcoordv1.Edge_Acquire_FullMethodName, policy.Acquire, acquireCommand, acquireResponse),
	12: writeOperation(tkcoordv1.Edge_ReleaseTicket_FullMethodName, noPolicy, releaseTicketCommand, releaseTicketResponse),
	13: writeOperation(tkcoordv1.Region_Exchange_FullMethodName, noPolicy, regionExchangeCommand, regionExchangeResponse),
	14: chargeOperation(envoyv1.ShouldRateLimit),
	15: writeOperation(tkcoordv1.Edge_EndSequence_FullMethodName, noPolicy, endSequenceCommand, endSequenceResponse),
	16: readOperation(tkcoordv1.Keys_GetKey_FullMethodName, noPolicy, readKey),
	17: writeOperation(tkcoordv1.Keys_SetKeys_FullMethodName, noPolicy, setKeysCommand, setKeysResponse),
	18: writeOperation(tkcoordv1.Keys_TopUpKey_FullMethodName, noPolicy, topUpCommand, topUpResponse),
	19: writeOperation(tkcoordv1.Keys_ResetKey_FullMethodName, noPolicy, resetCommand, resetResponse),
	20: writeOperation(tkcoordv1.Keys_RefundKey_FullMethodName, noPolicy, refundCommand, refundResponse),
	21: chargeOperation(tkcoordv1.Charges_Charge_FullMethodName),

	settleOperation: writeOperation(tkcoordv1.Charges_Settle_FullMethodName, noPolicy, settleCommand, settleResponse),

	23: writeOperation(tkcoordv1.Keys_RevokeTopUp_FullMethodName, noPolicy, revokeTopUpCommand, revokeTopUpResponse),
	24: writeOperation(tkcoordv1.Keys_CancelReservation_FullMethodName, noPolicy, cancelCommand, cancelResponse),
	// This is a step of a reservation, which needs the permission and the priority of a settlement.
	25: writeOperation(tkcoordv1.Charges_Settle_FullMethodName, noPolicy, resolveCommand, resolveResponse),
	// A node makes this call for a user of the console, which needs the roles of this method.
	26: writeOperation(tkcoordv1.Admin_ListPolicies_FullMethodName, noPolicy, signOutCommand, signOutResponse),
}

// settleOperation is the index in operations of Charges.Settle.
const settleOperation = 22

// chargeOperations maps each method whose request is a charge to its index in operations.
// operationNumbers maps the type name of each other request to its index.
var chargeOperations, operationNumbers = func() (map[string]uint32, map[protoreflect.FullName]uint32) {
	byMethod, byType := map[string]uint32{}, map[protoreflect.FullName]uint32{}
	for i, o := range operations {
		switch {
		case o == nil:
		case o.isCharge:
			byMethod[o.fullMethod] = uint32(i)
		default:
			byType[typeName(o.newRequest())] = uint32(i)
		}
	}
	return byMethod, byType
}()

func typeName(m proto.Message) protoreflect.FullName { return m.ProtoReflect().Descriptor().FullName() }

// An operation describes how the leader executes one gRPC method. A write has toCommand and
// toResponse, and a read has read. A charge has none of them.
type operation struct {
	// fullMethod is the full gRPC method name, as used in permissions.
	fullMethod string
	priority   admission.Priority
	// isCharge is true if the method's handler converts its request to an fsm.Charge; see
	// call.charge.
	isCharge bool
	// newRequest and newResponse return empty messages of the types that nodes forward.
	newRequest, newResponse func() proto.Message
	// needs is the operation that the request's policy must support, or noPolicy.
	needs policy.Operation

	toCommand  func(*dispatcher, proto.Message) (fsm.Command, error)
	toResponse func(*dispatcher, proto.Message, *transport.Applied) (proto.Message, error)
	read       func(*fsm.Machine, proto.Message, clock.Millis) (proto.Message, error)
}

// noPolicy is the value of operation.needs for a method whose request does not name a single
// policy.
const noPolicy = ^policy.Operation(0)

// message constrains a type parameter to a protobuf message of type *T.
type message[T any] interface {
	*T
	proto.Message
}

func newEmpty[T any, M message[T]]() proto.Message { return M(new(T)) }

// chargeOperation returns the operation for the charges that a method's handler makes. All such
// operations are executed alike. They differ only in who may call them, and in the scope of their
// idempotency keys.
func chargeOperation(rpc string) *operation {
	return &operation{
		fullMethod: rpc, priority: priorityOf(rpc), isCharge: true, needs: noPolicy,
		newRequest: newEmpty[tkcoordv1.ChargeRequest], newResponse: newEmpty[tkcoordv1.ChargeResponse],
	}
}

// writeOperation returns an operation that goes through the Raft log. command converts a request to
// a state machine command; its error must be a status error or a validation error. respond converts
// the applied result to the response. If a request needs no command, command returns nil and
// respond is called with a nil result.
func writeOperation[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	command func(*dispatcher, Request) (fsm.Command, error), respond func(*dispatcher, Request, *transport.Applied) (Response, error),
) *operation {
	return &operation{
		fullMethod: rpc, priority: priorityOf(rpc), newRequest: newEmpty[Q, Request], newResponse: newEmpty[R, Response], needs: needs,
		toCommand: func(d *dispatcher, req proto.Message) (fsm.Command, error) { return command(d, req.(Request)) },
		toResponse: func(d *dispatcher, req proto.Message, a *transport.Applied) (proto.Message, error) {
			return respond(d, req.(Request), a)
		},
	}
}

// readOperation returns an operation that reads the state machine at a given cluster time and
// writes nothing to the log.
func readOperation[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	read func(*fsm.Machine, Request, clock.Millis) (Response, error),
) *operation {
	return &operation{
		fullMethod: rpc, priority: priorityOf(rpc), newRequest: newEmpty[Q, Request], newResponse: newEmpty[R, Response], needs: needs,
		read: func(m *fsm.Machine, req proto.Message, now clock.Millis) (proto.Message, error) {
			return read(m, req.(Request), now)
		},
	}
}

// contractName returns the operation's name as it appears in the error messages of the ThrottleKit
// contract, such as "checkMany".
func (o *operation) contractName() string {
	name := path.Base(o.fullMethod)
	return strings.ToLower(name[:1]) + name[1:]
}
