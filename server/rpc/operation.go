package rpc

import (
	"strings"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// operations are the methods that the leader answers for all nodes. An operation must keep
// its number: nodes send it to each other.
var operations = [...]*operation{
	1:  writeOperation(throttlekitv1.RateLimiter_Check_FullMethodName, policy.Check, checkCommand, checkResponse),
	2:  readOperation(throttlekitv1.RateLimiter_Peek_FullMethodName, policy.Peek, readPeek),
	3:  readOperation(throttlekitv1.RateLimiter_Forecast_FullMethodName, policy.Forecast, readForecast),
	4:  writeOperation(throttlekitv1.RateLimiter_Debit_FullMethodName, policy.Debit, debitCommand, debitResponse),
	5:  writeOperation(throttlekitv1.RateLimiter_Admit_FullMethodName, policy.Admit, admitCommand, admitResponse),
	6:  writeOperation(throttlekitv1.RateLimiter_Release_FullMethodName, noPolicy, releaseCommand, releaseResponse),
	7:  writeOperation(throttlekitv1.RateLimiter_Heartbeat_FullMethodName, noPolicy, heartbeatCommand, heartbeatResponse),
	8:  writeOperation(throttlekitv1.Fleet_Reserve_FullMethodName, policy.Reserve, reserveCommand, reserveResponse),
	9:  writeOperation(throttlekitv1.RateLimiter_CheckMany_FullMethodName, policy.Check, checkManyCommand, checkManyResponse),
	10: writeOperation(tkcoordv1.Edge_Exchange_FullMethodName, noPolicy, exchangeCommand, exchangeResponse),
	11: writeOperation(tkcoordv1.Edge_Acquire_FullMethodName, policy.Acquire, acquireCommand, acquireResponse),
	12: writeOperation(tkcoordv1.Edge_ReleaseTicket_FullMethodName, noPolicy, giveUpCommand, giveUpResponse),
	13: writeOperation(tkcoordv1.Region_Exchange_FullMethodName, noPolicy, regionExchangeCommand, regionExchangeResponse),
	14: writeOperation(envoyv1.ShouldRateLimit, noPolicy, consumeCommand, consumeResponse),
}

// operationNumbers finds an operation by the type of its request.
var operationNumbers = func() map[protoreflect.FullName]uint32 {
	by := make(map[protoreflect.FullName]uint32, len(operations))
	for i, o := range operations {
		if o != nil {
			by[typeName(o.newRequest())] = uint32(i)
		}
	}
	return by
}()

func typeName(m proto.Message) protoreflect.FullName { return m.ProtoReflect().Descriptor().FullName() }

// An operation is how the leader answers one method of a public service. It has a
// command and a respond, or a read.
type operation struct {
	fullMethod              string               // its call of gRPC, as in permissions
	newRequest, newResponse func() proto.Message // make empty ones
	needs                   policy.Operation     // that the policy in the request must serve, or noPolicy

	toCommand  func(*dispatcher, proto.Message) (fsm.Command, error)
	toResponse func(*dispatcher, proto.Message, *transport.Applied) (proto.Message, error)
	read       func(*fsm.Machine, proto.Message, clock.Millis) (proto.Message, error)
}

// noPolicy is what an operation needs that is not about one policy.
const noPolicy = ^policy.Operation(0)

// A message is a pointer to T.
type message[T any] interface {
	*T
	proto.Message
}

func newEmpty[T any, M message[T]]() proto.Message { return M(new(T)) }

// writeOperation returns an operation that goes through the log. command translates a request; its
// error is a status, or what Validate of a command returns. respond translates the result
// for that request. If no command is needed, command returns nil, and respond is given nil.
func writeOperation[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	command func(*dispatcher, Request) (fsm.Command, error), respond func(*dispatcher, Request, *transport.Applied) (Response, error),
) *operation {
	return &operation{
		fullMethod: rpc, newRequest: newEmpty[Q, Request], newResponse: newEmpty[R, Response], needs: needs,
		toCommand: func(d *dispatcher, req proto.Message) (fsm.Command, error) { return command(d, req.(Request)) },
		toResponse: func(d *dispatcher, req proto.Message, a *transport.Applied) (proto.Message, error) {
			return respond(d, req.(Request), a)
		},
	}
}

// readOperation returns an operation that changes nothing. It is read at an instant of the
// cluster clock.
func readOperation[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	read func(*fsm.Machine, Request, clock.Millis) (Response, error),
) *operation {
	return &operation{
		fullMethod: rpc, newRequest: newEmpty[Q, Request], newResponse: newEmpty[R, Response], needs: needs,
		read: func(m *fsm.Machine, req proto.Message, now clock.Millis) (proto.Message, error) {
			return read(m, req.(Request), now)
		},
	}
}

// contractName returns the name of an operation as the contract has it in its errors:
// "checkMany" for a CheckManyRequest.
func (o *operation) contractName() string {
	name := strings.TrimSuffix(string(typeName(o.newRequest()).Name()), "Request")
	return strings.ToLower(name[:1]) + name[1:]
}
