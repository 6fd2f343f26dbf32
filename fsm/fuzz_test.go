package fsm

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// transcriptEntries returns the entries of all transcripts, as seeds.
func transcriptEntries(t testing.TB) [][]byte {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatalf("no transcripts: %v", err)
	}
	var entries [][]byte
	for _, name := range files {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(text)) {
			var stamp int64
			if n, _ := fmt.Sscanf(line, "@%d", &stamp); n == 0 || strings.Contains(line, " ticks ") {
				continue
			}
			_, command, _ := strings.Cut(strings.TrimSpace(line), " ")
			entry, _ := parseEntry(t, 0, clock.Millis(stamp), []string{command})
			entries = append(entries, entry)
		}
	}
	return entries
}

// populated returns a machine with records of every kind.
func populated(t testing.TB) *Machine {
	j := &journal{t: t, m: New(), now: 1000}
	s := tightSettings()
	s.MaxStateBytes = 1 << 20
	j.apply(Bootstrap{ClusterID: "c", Settings: s}, Policies{Put: []policy.Policy{
		fixed("api", 100, 100), fixed("gone", 5, 100),
		{Name: "month", Strategy: policy.FixedWindow, Limit: 7, MaxKeys: 2, Cadence: escrow.Cadence{Kind: escrow.CalendarMonth}},
		rated("rate", strategy.Params{Name: strategy.GCRA, Limit: 1, Period: 1000, Burst: 3}),
		rated("past", strategy.Params{Name: strategy.SlidingWindow, Limit: 9, Period: 1000, Buckets: 4}),
		{
			Name: "tokens", Strategy: policy.FixedWindow, Overdraft: true, Limit: 9, MaxKeys: 9,
			Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 5000},
		},
		{Name: "concurrency", Kind: policy.Concurrency, MaxKeys: 9, Concurrency: concurrency.DefaultConfig()},
	}})
	shared := fixed("shared", 9, 5000)
	shared.Kind = policy.FairShare
	fed := fixed("fed", 9, 5000)
	fed.Leasing.ByNodes, fed.FleetLeases = true, true
	orphan := rated("orphan", strategy.Params{Name: strategy.GCRA, Limit: 1, Period: 1e6, Burst: 3})
	j.apply(Policies{Put: []policy.Policy{fed, orphan, shared}})
	for e := range 3 {
		j.now += 20
		j.apply(&Exchange{EdgeID: fmt.Sprint("e", e), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{
			{Policy: "api", Key: "k", Need: 5, Want: 20}, {Policy: "month", Key: fmt.Sprint(e), Need: 1, Want: 1},
			{Policy: "gone", Key: "k", Need: 1, Want: 1},
		}})
	}
	j.apply(&FleetLease{Policy: "fed", Key: "k", Wants: 2}, NewCheck("fed", 3, "k"),
		NewCheck("rate", 1, "k", "l"), NewCheck("past", 2, "k"),
		NewDebit("tokens", "k", 5),
		NewCheck("orphan", 1, "k"), Policies{Delete: []string{"orphan"}})
	j.apply(NewCheck("shared", 4, "k", "l", "k"))
	for n := range 3 {
		a := j.apply(&Admit{Policy: "concurrency", Key: "k", Nonce: [16]byte{byte(n)}}).Results[0].Admission
		j.now += 5
		if n == 0 {
			j.apply(&Release{LeaseID: a.LeaseID})
		}
	}
	j.apply(&Idempotent{
		Key: IdempotencyKey{1}, Command: NewCheck("rate", 1, "k", "l"),
	}, &Idempotent{Key: IdempotencyKey{2}, Command: &FleetLease{Policy: "fed", Key: "k", Wants: 1}},
		&Idempotent{Key: IdempotencyKey{3}, Command: &Admit{Policy: "concurrency", Key: "k", Nonce: [16]byte{9}}})
	j.apply(Policies{Delete: []string{"gone"}}, Alarm{Kind: "clock", Node: "n1", Detail: "d"}, Step{To: 1500})
	return j.m
}

// FuzzApply checks that an arbitrary entry with a valid checksum is applied, is refused, or halts
// the replica. It must never cause a panic or violate an invariant.
func FuzzApply(f *testing.F) {
	for _, e := range transcriptEntries(f) {
		if len(e) > 5 {
			f.Add(e[:len(e)-4], true)
			f.Add(e[:len(e)-4], false)
		}
	}
	f.Fuzz(func(t *testing.T, entry []byte, born bool) {
		m := New()
		if born {
			m = populated(t)
		}
		before := m.Freeze().Digest()
		entry = binary.LittleEndian.AppendUint32(entry, crc32.Checksum(entry, castagnoli))
		Proposer(entry)
		_, err := m.Apply(m.Index()+1, entry, true)
		if err != nil {
			if !errors.Is(err, ErrHalt) {
				t.Errorf("Apply: %v, want ErrHalt", err)
			}
			return
		}
		if m.Freeze().Digest() == before {
			t.Error("an entry was applied and the index is the same")
		}
		if err := m.CheckConsistency(); err != nil {
			t.Error(err)
		}
	})
}

// FuzzOpenEntry passes arbitrary bytes to openEntry.
func FuzzOpenEntry(f *testing.F) {
	for _, e := range transcriptEntries(f) {
		f.Add(e)
	}
	f.Fuzz(func(t *testing.T, entry []byte) {
		Proposer(entry)
		h, r, err := openEntry(entry)
		if err == nil && (h.stamp < 0 || h.stamp > clock.MaxInstant || h.count > MaxBatchCmds) {
			t.Errorf("header %+v is out of range", h)
		}
		for range h.count {
			r.skip()
		}
	})
}

// FuzzRestore checks that an arbitrary snapshot with a valid checksum is either restored or
// refused. It must not cause a panic, during the restore or afterwards, and must allocate memory
// only in proportion to its size.
func FuzzRestore(f *testing.F) {
	for _, m := range []*Machine{New(), populated(f)} {
		b := bytesOf(f, m.Freeze())
		f.Add(b[:len(b)-sha256.Size], true)
		f.Add(b, false)
	}
	f.Add([]byte("TKSN\x02\x00\x01\xff\xff\xff\xff\xff\xff"), true) // a length that is not a valid uvarint
	f.Fuzz(func(t *testing.T, b []byte, seal bool) {
		if seal {
			sum := sha256.Sum256(b)
			b = append(b, sum[:]...)
		}
		var mem runtime.MemStats
		runtime.ReadMemStats(&mem)
		start := mem.TotalAlloc
		m, err := Restore(bytes.NewReader(b))
		runtime.ReadMemStats(&mem)
		if got := mem.TotalAlloc - start; got > 8<<20+uint64(200*len(b)) {
			t.Errorf("%d bytes were allocated for %d", got, len(b))
		}
		if err != nil {
			if !errors.Is(err, ErrSnapshot) {
				t.Errorf("Restore: %v, want ErrSnapshot", err)
			}
			if Verify(bytes.NewReader(b)) == nil {
				t.Errorf("Verify accepts what Restore refuses with %v", err)
			}
			return
		}
		again := bytesOf(t, m.Freeze())
		if !bytes.Equal(bytesOf(t, thaw(t, m.Freeze()).Freeze()), again) {
			t.Error("what was restored is restored differently")
		}
		exerciseMachine(t, m)
	})
}

// exerciseMachine runs commands that touch every record in the machine, and then sweeps the machine.
func exerciseMachine(t *testing.T, m *Machine) {
	if m.clusterID == "" {
		return
	}
	x := &Exchange{EdgeID: "e0", Incarnation: 77, Seq: 1}
	for b := range m.Freeze().Budgets {
		if len(x.Leases) < 100 {
			x.Leases = append(x.Leases, LeaseRequest{Policy: b.Policy, Key: b.Key, Window: 1, Need: 1, Want: 10},
				LeaseRequest{Policy: b.Policy, Key: "new", Want: 1})
		}
	}
	_, policies := m.Policies()
	var requests []Command
	for _, p := range policies[:min(len(policies), 100)] {
		x.Leases = append(x.Leases, LeaseRequest{Policy: p.Name, Key: "k", Need: 1, Want: 1})
		for _, key := range []string{"k", "new"} {
			requests = append(requests, &Charge{Parts: []Part{{Policy: p.Name, Key: key, Cost: 1}, {Policy: "rate", Key: key, Cost: 1}}})
			requests = append(requests, NewCheck(p.Name, 2, key, key),
				&FleetLease{Policy: p.Name, Key: key, Wants: 2},
				NewDebit(p.Name, key, 2), &Admit{Policy: p.Name, Key: key})
			_, _ = m.Peek(p.Name, key, policy.Requested{}, m.now) // it must not panic
			_, _ = m.Forecast(p.Name, key, 2, policy.Requested{}, m.now)
		}
	}
	for k, s := range cow.Sorted(m.concurrency.slots) {
		if id := leaseID(binary.BigEndian.Uint64([]byte(k)), s.nonce); len(requests) < 1000 {
			requests = append(requests, &Heartbeat{LeaseIDs: []string{id, id}}, &Release{LeaseID: id})
		}
	}
	for id := range cow.Sorted(m.idempotency.responses) {
		requests = append(requests, &Idempotent{
			Key: IdempotencyKey([]byte(id)), Command: NewCheck("rate", 1, "k", "l"),
		})
	}
	stamp := m.now
	for i := range 3 * 64 {
		var b Batch
		switch i {
		case 0:
			b.Add(x)
		case 1:
			b.Add(Step{To: min(stamp+5000, clock.MaxInstant)})
		case 64:
			stamp = clock.MaxInstant
		case 128:
			b.Add(x)
		case 2, 129:
			for _, c := range requests {
				b.Add(c)
			}
		}
		if _, err := m.Apply(m.Index()+1, b.Finish(stamp, 1), true); err != nil {
			t.Fatal(err)
		}
	}
}
