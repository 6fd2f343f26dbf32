package real

import "testing"

// G1 and G8 hold in every run of small worlds of recalls. .ci/nightly explores these worlds with faults.
func TestRecalls(t *testing.T) {
	oneEdge, twoEdges, floor := Recalls(), Recalls(), Floor()
	oneEdge.Faults = Faults{Duplicates: 1, Deaths: 1, Any: 1}
	twoEdges.Clients, twoEdges.Limit, twoEdges.Debits, twoEdges.Leaves, twoEdges.Any = 2, 1, []int{1}, false, 0
	floor.Any = 0
	for name, w := range map[string]World{"one edge": oneEdge, "two edges": twoEdges, "floor": floor} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w.Leaders = 1
			res := explore(t, w, nil)
			if res.Violation != nil || !res.Complete() {
				t.Errorf("%v\n%v", res, res.Violation)
			}
			t.Logf("%d states", res.Distinct)
		})
	}
}
