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
	1:  change(throttlekitv1.RateLimiter_Check_FullMethodName, policy.Check, checkOne, checkedOne),
	2:  reading(throttlekitv1.RateLimiter_Peek_FullMethodName, policy.Peek, peek),
	3:  reading(throttlekitv1.RateLimiter_Forecast_FullMethodName, policy.Forecast, forecast),
	4:  change(throttlekitv1.RateLimiter_Debit_FullMethodName, policy.Debit, debit, debited),
	5:  change(throttlekitv1.RateLimiter_Admit_FullMethodName, policy.Admit, admit, admitted),
	6:  change(throttlekitv1.RateLimiter_Release_FullMethodName, noPolicy, release, released),
	7:  change(throttlekitv1.RateLimiter_Heartbeat_FullMethodName, noPolicy, heartbeat, kept),
	8:  change(throttlekitv1.Fleet_Reserve_FullMethodName, policy.Reserve, reserve, reserved),
	9:  change(throttlekitv1.RateLimiter_CheckMany_FullMethodName, policy.Check, checkMany, checkedMany),
	10: change(tkcoordv1.Edge_Exchange_FullMethodName, noPolicy, exchange, exchanged),
	11: change(tkcoordv1.Edge_Acquire_FullMethodName, policy.Acquire, acquire, acquired),
	12: change(tkcoordv1.Edge_GiveUp_FullMethodName, noPolicy, giveUp, gaveUp),
	13: change(tkcoordv1.Region_Exchange_FullMethodName, noPolicy, regionExchange, regionExchanged),
	14: change(envoyv1.ShouldRateLimit, noPolicy, consume, consumed),
}

// numberOf finds an operation by the type of its request.
var numberOf = func() map[protoreflect.FullName]uint32 {
	by := make(map[protoreflect.FullName]uint32, len(operations))
	for i, o := range operations {
		if o != nil {
			by[typeName(o.request())] = uint32(i)
		}
	}
	return by
}()

func typeName(m proto.Message) protoreflect.FullName { return m.ProtoReflect().Descriptor().FullName() }

// An operation is how the leader answers one method of a public service. It has a
// command and a respond, or a read.
type operation struct {
	rpc               string               // its call of gRPC, as in permissions
	request, response func() proto.Message // make empty ones
	needs             policy.Operation     // that the policy in the request must serve, or noPolicy

	command func(*door, proto.Message) (fsm.Command, error)
	respond func(*door, proto.Message, *transport.Applied) (proto.Message, error)
	read    func(*fsm.Machine, proto.Message, clock.Millis) (proto.Message, error)
}

// noPolicy is what an operation needs that is not about one policy.
const noPolicy = ^policy.Operation(0)

// A message is a pointer to T.
type message[T any] interface {
	*T
	proto.Message
}

func empty[T any, M message[T]]() proto.Message { return M(new(T)) }

// change returns an operation that goes through the log. command translates a request; its
// error is a status, or what Validate of a command returns. respond translates the result
// for that request. If no command is needed, command returns nil, and respond is given nil.
func change[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	command func(*door, Request) (fsm.Command, error), respond func(*door, Request, *transport.Applied) (Response, error),
) *operation {
	return &operation{
		rpc: rpc, request: empty[Q, Request], response: empty[R, Response], needs: needs,
		command: func(d *door, req proto.Message) (fsm.Command, error) { return command(d, req.(Request)) },
		respond: func(d *door, req proto.Message, a *transport.Applied) (proto.Message, error) {
			return respond(d, req.(Request), a)
		},
	}
}

// reading returns an operation that changes nothing. It is read at an instant of the
// cluster clock.
func reading[Q, R any, Request message[Q], Response message[R]](rpc string, needs policy.Operation,
	read func(*fsm.Machine, Request, clock.Millis) (Response, error),
) *operation {
	return &operation{
		rpc: rpc, request: empty[Q, Request], response: empty[R, Response], needs: needs,
		read: func(m *fsm.Machine, req proto.Message, now clock.Millis) (proto.Message, error) {
			return read(m, req.(Request), now)
		},
	}
}

// method returns the name of an operation as the contract has it in its errors:
// "checkMany" for a CheckManyRequest.
func (o *operation) method() string {
	name := strings.TrimSuffix(string(typeName(o.request()).Name()), "Request")
	return strings.ToLower(name[:1]) + name[1:]
}
