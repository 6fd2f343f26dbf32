package fair

import (
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// TestLevels: the sums are those of a scan over all tenants, and the tree stays balanced.
func TestLevels(t *testing.T) {
	r := testenv.Rand(0)
	var l levels
	type tenant struct{ out, weight uint64 }
	there := map[int32]tenant{}
	some := func() int32 {
		for id := range there {
			return id
		}
		return 0
	}
	for step := range 5000 {
		x := tenant{uint64(r.IntN(40)), uint64(1 + r.IntN(4))}
		switch id := some(); {
		case step%1000 == 999:
			l.clear()
			clear(there)
		case id == 0 || r.IntN(3) > 0 && len(there) < 200:
			there[l.insert(x.out, x.weight)] = x
		case r.IntN(2) == 0:
			l.move(id, x.out, x.weight)
			there[id] = x
		default:
			l.remove(id)
			delete(there, id)
		}
		var all, below sums
		for _, y := range there {
			all = sums{all.weight + y.weight, all.credits + y.out}
			if y.out*x.weight < x.out*y.weight {
				below = sums{below.weight + y.weight, below.credits + y.out}
			}
		}
		if got := l.below(x.out, x.weight); got != below || l.total() != all {
			t.Fatalf("step %d: below %d/%d are %+v of %+v, want %+v of %+v", step, x.out, x.weight, got, l.total(), below, all)
		}
		for n := range l.nodes {
			a, b := l.nodes[l.nodes[n].left].height, l.nodes[l.nodes[n].right].height
			if l.nodes[n].height > 0 && (a-b > 1 || b-a > 1) {
				t.Fatalf("step %d: the sides of a node are %d and %d high", step, a, b)
			}
		}
	}
}
