package rpc

import (
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
)

// The gate sees the work that a batch causes, even if its request is much smaller than its commands.
func TestWeighBatch(t *testing.T) {
	check := func(also ...*tkcoordv1.ChargePart) *tkcoordv1.BatchItem {
		parts := append([]*tkcoordv1.ChargePart{{Policy: "mine", Key: "k", Cost: 1}}, also...)
		return &tkcoordv1.BatchItem{Charge: &tkcoordv1.ChargeRequest{Parts: parts}}
	}
	req := &tkcoordv1.DecideRequest{Header: &tkcoordv1.BatchHeader{SequenceId: make([]byte, 16), Number: 1 << 62}}
	for range fsm.MaxBatchItems {
		req.Items = append(req.Items, check())
	}
	plain, _ := weighBatch(req)
	req.Items[0] = check(&tkcoordv1.ChargePart{}, &tkcoordv1.ChargePart{})
	if weight, _ := weighBatch(req); weight != plain+2 {
		t.Errorf("with two more keys, the weight is %d, want %d", weight, plain+2)
	}
	for i := range uint64(fsm.MaxUnacknowledged) {
		req.Header.Unacknowledged = append(req.Header.Unacknowledged, (i+1)<<50)
	}
	cmd, err := wire.SequencedCommand(req.Header, 0, &fsm.Charge{Parts: []fsm.Part{{Policy: "mine", Key: "k", Cost: 1}}})
	if err != nil {
		t.Fatal(err)
	}
	want := len(fsm.Encode(cmd)) * len(req.Items) * 9 / 10
	if weight, size := weighBatch(req); size < want || weight < want/admission.BytesPerWeight {
		t.Errorf("commands of more than %d bytes have the weight %d and the size %d", want, weight, size)
	}
}
