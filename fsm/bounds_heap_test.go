package fsm

import (
	"flag"
	"fmt"
	"runtime"
	"testing"
)

var long = flag.Bool("long", false, "also compare the estimates of all records with the heap")

// TestEstimatesCoverTheHeap fills the state with each kind of record, and compares the estimates of bounds_sizes.go with the
// memory that the machine really takes.
func TestEstimatesCoverTheHeap(t *testing.T) {
	if !*long {
		t.Skip("takes half a minute: run with -long")
	}
	// Each of the 4096 shards of a table has a few unused slots.
	const maxStateSize, bytesOfTables = 64 << 20, 6 << 20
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
