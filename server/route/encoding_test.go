package route

import (
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// localFields lists the fields that Call.encode does not forward.
var localFields = []string{
	"linger", "mayHaveRun", // These apply only at the node that has received the call.
	"maxPark", "deadline", // Router.forwardToParent adds these, less the time on the link.
	"hasTurn", "inQueue", "freedKeys", // These apply only at the leader.
	"receivedAt", "sentAt", "reply", // Each node measures these for itself.
	"err", "index", "clock", "wait", "charged", // These are results.
}

// listUnsetFields returns the names of the fields of a struct that are zero, and are not in localFields.
func listUnsetFields(v reflect.Value) (names []string) {
	for i := range v.NumField() {
		if name := v.Type().Field(i).Name; v.Field(i).IsZero() && !slices.Contains(localFields, name) {
			names = append(names, name)
		}
	}
	return names
}

// newFullCall returns a call of an operation in which all fields are set that nodes forward for it.
func newFullCall(t *testing.T, number uint32) *Call {
	check := newCheckCall(1)
	check.storesDenial, check.allowsSkippingLog, check.charge.MaxDelay, check.charge.Lead = true, true, 6, 7
	check.queueing = &decide.Queueing{
		Deadline: time.Now().Add(time.Minute), PollEnd: time.Now().Add(time.Second), Arrival: 8, IsDefault: true, Withdraws: true,
	}
	c, op := &check.Call, operations[number]
	if number == undoOperation {
		c.Request = UndoCall{check}
	} else if !methods.IsCharge(op.method) {
		var err error
		c, err = op.decode(&tkcoordv1.Call{Request: []byte{0xf8, 0x7f, 1}}) // Every message keeps this unknown field.
		if err != nil {
			t.Fatal(err)
		}
		c.KeyChange = KeyChange{
			Audit: &fsm.AuditNote{Who: "ann", What: "key set"}, ByApplication: true,
			envoyRefund: &tkcoordv1.PartLimits{Requested: 3}, noWait: true,
		}
	}
	c.number, c.method, c.priority = number, op.method, op.priority
	c.owner, c.scope, c.reservationOwner, c.policies = "ann", []byte("scope"), []byte("owner"), []string{"api"}
	c.fleetDigest, c.trace = []byte("digest"), []byte("trace")
	c.idempotencyKey, c.batch, c.position = "once", &tkcoordv1.BatchHeader{Number: 4}, 5
	return c
}

// Every field of a call reaches the node to which the call is forwarded. A new field must be added to
// newFullCall or to localFields.
func TestCallsAreForwardedCompletely(t *testing.T) { synctest.Test(t, testCallsAreForwardedCompletely) }

func testCallsAreForwardedCompletely(t *testing.T) {
	message, charge := newFullCall(t, Settle.number), newFullCall(t, 1).Request.(*ChargeCall)
	for _, full := range []any{message, &message.KeyChange, charge} {
		if unset := listUnsetFields(reflect.ValueOf(full).Elem()); len(unset) > 0 {
			t.Errorf("the test does not set the fields %q of %T", unset, full)
		}
	}
	for number := range operations {
		sent := newFullCall(t, number)
		w, err := sent.encode(sent.trace)
		if err != nil {
			t.Fatal(err)
		}
		got, err := DecodeCall(w)
		if err != nil {
			t.Fatal(err)
		}
		if req, ok := got.Request.Value().(proto.Message); ok {
			proto.Size(req) // A message caches its size, as the one that was sent has done.
		}
		if c, isCharge := got.Request.(*ChargeCall); isCharge {
			c.receivedAt, sent.Request.(*ChargeCall).sentAt = time.Time{}, time.Time{}
		}
		if c, isUndo := got.Request.(UndoCall); isUndo {
			c.receivedAt, sent.Request.(UndoCall).sentAt = time.Time{}, time.Time{}
		}
		if !reflect.DeepEqual(got, sent) {
			t.Errorf("%s: got %+v, want %+v", sent.method, got.Request, sent.Request)
		}
	}
}
