package workload

import (
	"path/filepath"
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// An edge that resumes after a pause may give up its stream just as a response arrives, and send the
// item again. The second attempt was once recorded as another operation, which the log did not have.
func TestItemThatIsSentAfterItsDecision(t *testing.T) {
	dir := t.TempDir()
	w, err := history.Create(filepath.Join(dir, "e1.history.jsonl"), history.Header{Client: "e1", Role: history.RoleEdge})
	if err != nil {
		t.Fatal(err)
	}
	items := &edgeItems{record: w, open: make(map[itemID]*openItem), decided: make(map[itemID]bool)}
	debit := &tkcoordv1.ChargeRequest{Parts: []*tkcoordv1.ChargePart{{Crossing: true}}}
	request := &tkcoordv1.DecideRequest{Header: &tkcoordv1.BatchHeader{Nonce: 7}, Items: []*tkcoordv1.BatchItem{{Charge: debit}}}
	allowed := &tkcoordv1.ChargeResponse{Decision: &throttlekitv1.Decision{Allowed: true}}
	response := &tkcoordv1.DecideResponse{
		Nonce: 7, ClusterId: "c", Results: []*tkcoordv1.BatchResult{{Index: 552, Response: allowed}},
	}
	for range 2 {
		items.recordRequest(request, "n1")
		if err := items.recordResponse(response); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	clients, err := history.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	if ops := clients[0].Ops; len(ops) != 1 || ops[0].Outcome != history.OK {
		t.Errorf("the history has the operations %+v, want one with its decision", ops)
	}
}
