package fsm

import (
	"flag"
	"fmt"
	"runtime"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

var long = flag.Bool("long", false, "also compare the estimates of all records with the heap")

// bytesOfTables allows for the few unused slots in each of the 4096 shards of a table.
const bytesOfTables = 6 << 20

// TestEstimatesCoverTheHeap fills the state with each kind of record, and compares the estimates of bounds_sizes.go with the
// memory that the machine really takes.
func TestEstimatesCoverTheHeap(t *testing.T) {
	if !*long {
		t.Skip("takes half a minute: run with -long")
	}
	const maxStateSize = 64 << 20
	for _, f := range floods {
		for _, keyLen := range []int{15, MaxKeyLen} {
			t.Run(fmt.Sprintf("%s with keys of %d bytes", f.name, keyLen), func(t *testing.T) {
				var records int
				m, heap := heapOf(func() *Machine {
					j := f.start(t, maxStateSize, "p")
					records, _ = f.run(j, "p", keyLen, 500)
					return j.m
				})
				estimate := m.StateBytes()
				t.Logf("%d commands: %d bytes each by the estimate, and %d on the heap", records, estimate/records, int(heap)/records)
				if int(heap) > estimate+estimate/10+bytesOfTables {
					t.Errorf("the estimate is %d bytes, and the heap has %d", estimate, heap)
				}
				runtime.KeepAlive(m)
			})
		}
	}
}

// The estimates also cover what exists only after some months, and the definitions of policies. They waste at most a part of the memory.
func TestEstimatesCoverTheHeapOfLaterMonthsAndDefinitions(t *testing.T) {
	if !*long {
		t.Skip("takes half a minute: run with -long")
	}
	const maxStateSize = 128 << 20
	months := func(fill func(j *journal, month int)) func(*journal) {
		return func(j *journal) {
			for month := range 3 {
				j.now += 31 * dayMillis
				j.sweepAll()
				fill(j, month)
			}
		}
	}
	definitions := func(next func(name string) policy.Policy) func(*journal) {
		return func(j *journal) {
			for i, err := 0, error(nil); err == nil && i < 2000; i++ {
				err = j.apply(Policies{Put: []policy.Policy{next(fmt.Sprint("p", i))}}).Results[0].Err
			}
		}
	}
	var plans int
	for name, fill := range map[string]func(*journal){
		"other keys in each month": months(func(j *journal, month int) { (&flood{command: checkOf}).run(j, "p", 15+month, 500) }),
		"customers with a plan": months(func(j *journal, month int) {
			if month == 0 {
				plans, _ = (&flood{command: planOf}).run(j, "p", 15, 500)
			}
			for first := 0; first < plans; first += 500 {
				var keys []string
				for i := first; i < min(plans, first+500); i++ {
					keys = append(keys, floodKey(i, 15))
				}
				j.apply(NewCheck("p", 1, keys...))
			}
		}),
		"small policies": definitions(func(name string) policy.Policy { return largePolicy(name, 0, 0) }),
		"patterns":       definitions(func(name string) policy.Policy { return largePolicy(name, 5000, 2) }),
		"rules": definitions(func(name string) policy.Policy {
			rules := make([]policy.Rule, 1000)
			for i := range rules {
				rules[i] = policy.Rule{Descriptor: policy.Descriptor{{Key: "path", Value: fmt.Sprint("/", i)}}, Policy: "p"}
			}
			return policy.NewDomain(name, rules)
		}),
	} {
		t.Run(name, func(t *testing.T) {
			m, heap := heapOf(func() *Machine {
				j := (&flood{policy: monthlyPlans}).start(t, maxStateSize, "p")
				fill(j)
				return j.m
			})
			estimate := m.StateBytes()
			t.Logf("the estimate is %d bytes, and the heap has %d", estimate, heap)
			if int(heap) > estimate+estimate/10+bytesOfTables || int(heap) < estimate/4 {
				t.Error("want a heap between a quarter of the estimate and the estimate")
			}
			runtime.KeepAlive(m)
		})
	}
}
