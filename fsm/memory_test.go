package fsm

import (
	"bytes"
	"fmt"
	"io"
	"runtime"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// heapOf returns how many bytes of heap f's result holds.
func heapOf[T any](f func() T) (T, uint64) {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.GC() // Pools keep the garbage of earlier tests for one more collection.
	runtime.ReadMemStats(&before)
	v := f()
	runtime.GC()
	runtime.ReadMemStats(&after)
	return v, after.HeapAlloc - before.HeapAlloc
}

// bytesPerBudget is the maximum memory for a budget with a 15-byte key and one holder.
const bytesPerBudget = 270

func TestMemoryPerBudget(t *testing.T) {
	for _, budgets := range []int{140_000, 200_000} {
		m, heap := heapOf(func() *Machine { return fill(t, budgets) })
		got := heap / uint64(budgets)
		t.Logf("%d budgets: %d bytes each", budgets, got)
		if got > bytesPerBudget {
			t.Errorf("%d budgets take %d bytes each, want at most %d", budgets, got, bytesPerBudget)
		}
		runtime.KeepAlive(m)
	}
}

// bytesPerRateState is the maximum memory for a GCRA state with a 15-byte key.
const bytesPerRateState = 200

func TestMemoryPerRateState(t *testing.T) { checkMemory(t, "gcra", bytesPerRateState) }

// bytesPerTenant is the maximum memory for a tenant with a 15-byte name, including its entry in the
// fair allocator.
const bytesPerTenant = 256

func TestMemoryPerTenant(t *testing.T) { checkMemory(t, "shares", bytesPerTenant) }

// bytesPerKeyRecord is the maximum memory for a key record with a 15-byte key, a plan and no note.
const bytesPerKeyRecord = 200

func TestMemoryPerKeyRecord(t *testing.T) {
	const records = 200_000
	p := fixed("api", 10, 1000)
	p.Plans = policy.Sizes{"pro": {Limit: 100}}
	j, heap := heapOf(func() *journal {
		j := newJournal(t, DefaultSettings(), p)
		for first := 0; first < records; first += MaxKeyChanges {
			c := &SetKeys{Policy: "api"}
			for i := range MaxKeyChanges {
				key := fmt.Sprintf("user-%010d", first+i)
				c.Changes = append(c.Changes, KeyChange{Key: key, Fields: FieldPlan, Record: KeyRecord{Plan: "pro"}})
			}
			if err := j.apply(c).Results[0].Err; err != nil {
				t.Fatal(err)
			}
		}
		return j
	})
	size, err := j.m.Freeze().WriteTo(io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	got := heap / records
	t.Logf("%d key records: %d bytes each in memory, and %d in a snapshot", records, got, size/records)
	if got > bytesPerKeyRecord {
		t.Errorf("%d key records take %d bytes each, want at most %d", records, got, bytesPerKeyRecord)
	}
}

// bytesPerDelegation is the maximum memory for a delegated key of 15 bytes with one limit, at the root and at its home.
const bytesPerDelegation = 600

func TestMemoryPerDelegation(t *testing.T) {
	const keys = 100_000
	policies := Policies{Put: policiesOfFile(t, "  api: {limit: 100, period: 1m}")}
	for i, side := range []string{"root", "home"} {
		m, heap := heapOf(func() *Machine {
			both := [...]*journal{newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())}
			delegate(both[0], both[1], policies, keys)
			both[1-i].m = New()
			return both[i].m
		})
		t.Logf("%d bytes for each key at the %s", heap/keys, side)
		if estimate := m.StateBytes(); int(heap) > estimate {
			t.Errorf("the heap has %d bytes, and the estimate is only %d", heap, estimate)
		}
		if heap/keys > bytesPerDelegation {
			t.Errorf("want at most %d bytes", bytesPerDelegation)
		}
		runtime.KeepAlive(m)
	}
}

// checkMemory checks how much each key of a policy takes.
func checkMemory(t *testing.T, policy string, most uint64) {
	const keys = 200_000
	m, heap := heapOf(func() *Machine {
		m := requestMachine(t)
		warm(t, m, policy, keys)
		m.scratch.decisionSlab = nil
		return m
	})
	got := heap / keys
	t.Logf("%d bytes each", got)
	if got > most {
		t.Errorf("%d keys of %s take %d bytes each, want at most %d", keys, policy, got, most)
	}
	runtime.KeepAlive(m)
}

// Verifying a snapshot allocates a small part of the state's memory, and restoring it little more than
// that memory. A node verifies each snapshot beside its own state. It decodes the holders of each budget, but does not keep them.
func TestSnapshotsAllocateLittle(t *testing.T) {
	const keys = 200_000
	rates := requestMachine(t)
	warm(t, rates, "gcra", keys)
	allocated := func(f func()) uint64 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		f()
		runtime.ReadMemStats(&after)
		return (after.TotalAlloc - before.TotalAlloc) / keys
	}
	for name, m := range map[string]*Machine{"budget": fill(t, keys), "rate state": rates} {
		snapshot := bytesOf(t, m.Freeze())
		var verifyErr, restoreErr error
		verifying := allocated(func() { verifyErr = Verify(bytes.NewReader(snapshot)) })
		restoring := allocated(func() { _, restoreErr = Restore(bytes.NewReader(snapshot)) })
		t.Logf("for each %s, Verify allocates %d bytes and Restore %d", name, verifying, restoring)
		if verifyErr != nil || restoreErr != nil || verifying > 40+leaseStateBytes || restoring > bytesPerBudget*3/2 {
			t.Errorf("%s: too many bytes, or an error: %v, %v", name, verifyErr, restoreErr)
		}
	}
}

// BenchmarkMemory measures the memory of a million budgets, and the time to create them.
func BenchmarkMemory(b *testing.B) {
	const budgets = 1_000_000
	for b.Loop() {
		m, heap := heapOf(func() *Machine { return fill(b, budgets) })
		b.ReportMetric(float64(heap)/budgets, "bytes/budget")
		runtime.KeepAlive(m)
	}
}

// In BenchmarkCollect, one iteration is one garbage collection while the machine holds a million
// budgets.
func BenchmarkCollect(b *testing.B) {
	m := fill(b, 1_000_000)
	for b.Loop() {
		runtime.GC()
	}
	runtime.KeepAlive(m)
}
