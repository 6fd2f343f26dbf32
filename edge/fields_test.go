package edge

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
)

func TestKeyStatusDropsNoField(t *testing.T) {
	fields.CheckConversion(t, func() *tkcoordv1.KeyStatus { return new(tkcoordv1.KeyStatus) }, keyStatusFromProto, map[string]string{
		"Window": "the names of windows are the keys of Windows",
	})
}

func TestKeyRecordDropsNoField(t *testing.T) {
	fields.Advise(t, "KeyRecord, keyRecordFromProto and KeyChange.toProto in edge/keys_types.go")
	fields.ChangeEach(t, func() *tkcoordv1.KeyRecord { return new(tkcoordv1.KeyRecord) }, func(path string, _, w *tkcoordv1.KeyRecord) {
		c := KeyChange{Record: keyRecordFromProto(w)}
		if got := c.toProto().Record; !proto.Equal(got, w) {
			t.Errorf("the field %s: {%v} returns as {%v}", path, w, got)
		}
	})
}

func TestEachRemovablePartHasAConstant(t *testing.T) {
	source, err := os.ReadFile("keys_types.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range fsm.RecordParts() {
		if want := fmt.Sprintf("KeyPart = %q", part.RemovedBy); part.RemovedBy != "" && !strings.Contains(string(source), want) {
			t.Errorf("add a constant of the form `PartName %s` to edge/keys_types.go", want)
		}
	}
}

func TestDecisionDropsNoField(t *testing.T) {
	decode := func(d *throttlekitv1.Decision) Decision {
		return new(Limiter).decodeDecision(&tkcoordv1.ChargeResponse{ClockMs: 1}, 0, d)
	}
	fields.CheckConversion(t, func() *throttlekitv1.Decision { return new(throttlekitv1.Decision) }, decode, map[string]string{
		"DelayMs": "the node holds the response for the delay",
	})
}
