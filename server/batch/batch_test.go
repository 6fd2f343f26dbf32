package batch

import (
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/admission"
)

// The gate sees the work that a batch causes, even if its request is much smaller than its commands.
func TestWeigh(t *testing.T) {
	b := &Batch{Header: &tkcoordv1.BatchHeader{SequenceId: make([]byte, 16), Number: 1 << 62}, Items: make([]Item, fsm.MaxBatchItems)}
	for i := range b.Items {
		b.Items[i].Parts = []fsm.Part{{Policy: "mine", Key: "k", Cost: 1}}
	}
	plain, _ := b.weigh()
	b.Items[0].Parts = make([]fsm.Part, 3)
	if weight, _ := b.weigh(); weight != plain+2 {
		t.Errorf("with two more keys, the weight is %d, want %d", weight, plain+2)
	}
	for i := range uint64(fsm.MaxUnacknowledged) {
		b.Header.Unacknowledged = append(b.Header.Unacknowledged, (i+1)<<50)
	}
	cmd, err := wire.SequencedCommand(b.Header, 0, &b.Items[1].Charge)
	if err != nil {
		t.Fatal(err)
	}
	want := len(fsm.Encode(cmd)) * len(b.Items) * 9 / 10
	if weight, size := b.weigh(); size < want || weight < want/admission.BytesPerWeight {
		t.Errorf("commands of more than %d bytes have the weight %d and the size %d", want, weight, size)
	}
}
