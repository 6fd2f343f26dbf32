package fsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// anyCommand returns a random command. Most of the kinds that it returns support prefetching.
func anyCommand(rnd *rand.Rand) Command {
	key := func() string { return fmt.Sprintf("%0*d", rnd.IntN(2)*MaxKeyLen, rnd.IntN(20_000)) }
	name := []string{"gcra", "window", "window", "meter", "unknown"}[rnd.IntN(5)]
	n := []int{0, 1, 1, 1, 1, 1, 2, 40}[rnd.IntN(8)]
	switch rnd.IntN(9) {
	case 0, 1:
		return NewDebit("meter", key(), 3)
	case 2, 3:
		return &Idempotent{
			Key: IdempotencyKey{byte(rnd.Int()), byte(rnd.IntN(16))}, Command: NewCheck(name, 1, ""),
		}
	case 4, 5:
		keys := make([]string, n)
		for i := range keys {
			keys[i] = key()
		}
		return NewCheck(name, 1, keys...)
	case 6, 7:
		x := &Exchange{EdgeID: fmt.Sprint("edge-", rnd.IntN(2000)), Incarnation: 1, Seq: 1}
		for range n {
			x.Leases = append(x.Leases, LeaseRequest{Policy: name, Key: key(), Need: 1, Want: 2})
		}
		return x
	}
	return Digest{}
}

// crowded returns a machine with enough records to enable prefetching, from which many other
// records have been removed.
func crowded(t *testing.T, rnd *rand.Rand, results bool) *Machine {
	m := requestMachine(t)
	for i := range clock.Millis(390) {
		var b Batch
		for range rnd.IntN(150) {
			b.Add(anyCommand(rnd))
		}
		view := m.Freeze()
		if _, err := m.Apply(m.Index()+1, b.Finish(i/100*7_200_000+i, 1), results); err != nil {
			t.Fatal(err)
		}
		view.Release()
	}
	return m
}

// The expected digest comes from a version without prefetching. The other tests have too few
// records to enable prefetching.
func TestLargeStateKeepsItsDigest(t *testing.T) {
	const want = "7e743e915ffa97d2aab97480def1134c852610ebdc52721ad693b02696eaf0d6"
	for _, results := range []bool{true, false} {
		m := crowded(t, rand.New(rand.NewPCG(1, 2)), results)
		n := min(m.ledgers.budgets.Len(), m.sessions.count(), m.idempotency.count())
		if n <= cow.PrefetchThreshold {
			t.Errorf("a table has only %d records", n)
		}
		if got, err := m.Freeze().Digest(), m.Check(); got != want || err != nil {
			t.Errorf("digest %s, want %s; %v", got, want, err)
		}
	}
}

// readAhead reads commands before they have been validated, so it must tolerate corrupt ones.
func TestDamagedCommandsAreReadAhead(t *testing.T) {
	rnd := testenv.Rand(1)
	m, halts := crowded(t, rnd, false), 0
	for range 3000 {
		var b Batch
		for range 8 {
			b.Add(anyCommand(rnd))
		}
		b.buf[rnd.IntN(len(b.buf))] = byte(rnd.Int())
		b.buf = b.buf[:rnd.IntN(len(b.buf))]
		if _, err := m.Apply(m.Index()+1, b.Finish(m.Now(), 1), true); errors.Is(err, ErrHalt) {
			halts++
		}
	}
	if halts < 2900 {
		t.Errorf("only %d of 3000 entries halted the machine", halts)
	}
}
