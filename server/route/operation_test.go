package route

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// Every method that the leader executes can be forwarded, and keeps the number by which nodes of
// other versions know it.
func TestOperations(t *testing.T) {
	numbers := map[protoreflect.Name]uint32{
		"Check": 1, "Peek": 2, "Forecast": 3, "Debit": 4, "Admit": 5, "Release": 6, "Heartbeat": 7, "Reserve": 8,
		"CheckMany": 9, "Exchange": 10, "Acquire": 11, "ReleaseTicket": 12, "EndSequence": 15,
		"GetKey": 16, "SetKeys": 17, "TopUpKey": 18, "ResetKey": 19, "RefundKey": 20, "Charge": 21, "Settle": 22,
		"RevokeTopUp": 23, "CancelReservation": 24, "PauseKey": 27, "RenewPermits": 25, "Undo": 29,
	}
	found := 0
	for _, file := range []protoreflect.FileDescriptor{
		throttlekitv1.File_throttlekit_v1_rate_limiter_proto, throttlekitv1.File_throttlekit_v1_fleet_proto,
		tkcoordv1.File_tkcoord_v1_edge_proto, tkcoordv1.File_tkcoord_v1_keys_proto, tkcoordv1.File_tkcoord_v1_charge_proto,
	} {
		all := file.Services().Get(0).Methods()
		for i := range all.Len() {
			m := all.Get(i)
			usesAtLeader := strings.HasPrefix(string(m.Name()), "List") || m.Name() == "ReleaseAssumed"
			if m.IsStreamingServer() || usesAtLeader || m.Name() == "LookUpKey" { // It calls GetKey.
				continue
			}
			found++
			method := fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())
			if got := operations[numbers[m.Name()]].method; got != method {
				t.Errorf("the number %d of %s belongs to %q", numbers[m.Name()], method, got)
			} else if !methods.IsCharge(method) {
				checkMessages(t, numbers[m.Name()], m)
			}
		}
	}
	found += 4
	got := []uint32{
		RegionExchange.number, chargeOperations[envoyv1.ShouldRateLimit], SignOut.number, RenewTickets.number,
	}
	if want := []uint32{13, 14, 26, 28}; !slices.Equal(got, want) {
		t.Errorf("the other operations have the numbers %d, want %d", got, want)
	}
	if found != len(operations) {
		t.Errorf("%d methods for %d operations", found, len(operations))
	}
}

// isReadOrWrite reports whether the operation of c has exactly the functions of a read, or those of a write.
func (c *MessageCall[Q, R]) isReadOrWrite() bool {
	isWrite := c.op.toCommand != nil
	return (c.op.read == nil) == isWrite && (c.op.toResponse != nil) == isWrite
}

// checkMessages checks that the Operation with the given number can serve the method m.
func checkMessages(t *testing.T, number uint32, m protoreflect.MethodDescriptor) {
	c, err := DecodeCall(&tkcoordv1.Call{Operation: number})
	if err == nil {
		err = c.decodeReply(&tkcoordv1.Reply{})
	}
	if err != nil {
		t.Fatal(err)
	}
	res, _ := c.Request.encodeResponse(&tkcoordv1.Reply{}) // It fails only for a charge.
	in, out := proto.MessageName(c.Request.Value().(proto.Message)), proto.MessageName(res)
	if in != m.Input().FullName() || out != m.Output().FullName() {
		t.Errorf("%s answers a %s with a %s", m.FullName(), in, out)
	}
	if !c.Request.(interface{ isReadOrWrite() bool }).isReadOrWrite() {
		t.Errorf("%s has neither a read nor a command and a response, or both", m.FullName())
	}
}

// A front end converts the requests of exactly those methods to charges that the router can forward as charges.
func TestChargeOperations(t *testing.T) {
	for _, method := range slices.AppendSeq(slices.Collect(methods.All()), maps.Keys(chargeOperations)) {
		if _, hasNumber := chargeOperations[method]; hasNumber != methods.IsCharge(method) {
			t.Errorf("chargeOperations and methods.IsCharge disagree about %s", method)
		}
	}
}

func TestKeyCallsHaveNormalPriority(t *testing.T) {
	for _, c := range []*Call{&SetKeys.wrap(nil).Call, &TopUpKey.wrap(nil).Call, &ResetKey.wrap(nil).Call} {
		if c.priority != admission.Normal {
			t.Errorf("%s overtakes checks, and competes with renewals", c.method)
		}
	}
}
