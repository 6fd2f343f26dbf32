package rpc

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// Every method that the leader executes can be forwarded, and keeps the number by which nodes of
// other versions know it.
func TestOperations(t *testing.T) {
	numbers := map[protoreflect.Name]uint32{
		"Check": 1, "Peek": 2, "Forecast": 3, "Debit": 4, "Admit": 5, "Release": 6, "Heartbeat": 7, "Reserve": 8,
		"CheckMany": 9, "Exchange": 10, "Acquire": 11, "ReleaseTicket": 12, "EndSequence": 15,
		"GetKey": 16, "SetKeys": 17, "TopUpKey": 18, "ResetKey": 19, "RefundKey": 20, "Charge": 21, "Settle": 22,
		"RevokeTopUp": 23, "CancelReservation": 24,
	}
	found := 0
	for _, file := range []protoreflect.FileDescriptor{
		throttlekitv1.File_throttlekit_v1_rate_limiter_proto, throttlekitv1.File_throttlekit_v1_fleet_proto,
		tkcoordv1.File_tkcoord_v1_edge_proto, tkcoordv1.File_tkcoord_v1_keys_proto, tkcoordv1.File_tkcoord_v1_charge_proto,
	} {
		methods := file.Services().Get(0).Methods()
		for i := range methods.Len() {
			m := methods.Get(i)
			if m.IsStreamingServer() || strings.HasPrefix(string(m.Name()), "List") || m.Name() == "LookUpKey" { // It calls GetKey.
				continue
			}
			found++
			method := fmt.Sprintf("/%s/%s", m.Parent().FullName(), m.Name())
			n := cmp.Or(chargeOperations[method], operationNumbers[m.Input().FullName()])
			if want := numbers[m.Name()]; n == 0 || n != want {
				t.Errorf("%s has number %d, want %d", m.FullName(), n, want)
				continue
			}
			o := operations[n]
			if o.fullMethod != method {
				t.Errorf("%s is authorized as %s", method, o.fullMethod)
			}
			if o.isCharge {
				continue
			}
			if got := typeName(o.newResponse()); got != m.Output().FullName() {
				t.Errorf("%s answers with a %s, want %s", m.FullName(), got, m.Output().FullName())
			}
			if (o.read == nil) == (o.toCommand == nil) || (o.toCommand == nil) != (o.toResponse == nil) {
				t.Errorf("%s has neither a read nor a command and a respond, or both", m.FullName())
			}
		}
	}
	found += 4
	if n := operationNumbers["tkcoord.v1.SignOutRequest"]; n != 26 {
		t.Errorf("signing out has number %d, want 26", n)
	}
	if n := operationNumbers["tkcoord.v1.ResolveReservationRequest"]; n != 25 {
		t.Errorf("the resolution of a reservation has number %d, want 25", n)
	}
	if region, envoy := operationNumbers["tkcoord.v1.RegionExchangeRequest"], chargeOperations[envoyv1.ShouldRateLimit]; region != 13 ||
		envoy != 14 {
		t.Errorf("a region's exchange has number %d and an Envoy's charge %d, want 13 and 14", region, envoy)
	}
	if found != len(operations)-1 {
		t.Errorf("%d methods for %d operations", found, len(operations)-1)
	}
}
