package fsm

import (
	"errors"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
)

// A sender sends the batches of one sequence. Each item is a check of one unit under the policy "p".
type sender struct {
	*journal
	tb     testing.TB
	caller bound.Owner
	id     SequenceID
	epoch  uint64
}

const sequenceLimit = 1_000_000

func newSequenceJournal(tb testing.TB, s Settings) *journal {
	return newJournal(tb, s, fixed("p", sequenceLimit, 86_400_000))
}

// newSender returns a sender that has learned its epoch.
func newSender(tb testing.TB, j *journal, caller bound.Owner, id byte) *sender {
	tb.Helper()
	s := &sender{journal: j, tb: tb, caller: caller, id: SequenceID{id}}
	s.epoch = s.expectNewEpoch(s.item(1, 0))
	return s
}

func (s *sender) item(number uint64, position int, unacknowledged ...uint64) Command {
	h := BatchHeader{Sequence: s.id, Epoch: s.epoch, Number: number, Unacknowledged: unacknowledged}
	return OnBehalfOf(s.caller, &Sequenced{Batch: h, Position: position, Command: NewCheck("p", 1, "k")})
}

func (s *sender) send(c Command) Result { return s.apply(c).Results[0] }

// expectNewEpoch checks that c is refused with an epoch other than the sender's, and returns that epoch.
func (s *sender) expectNewEpoch(c Command) uint64 {
	s.tb.Helper()
	before, err := s.charged(), s.send(c).Err
	e, ok := errors.AsType[*EpochError](err)
	if !ok || e.Current == s.epoch || s.charged() != before {
		s.tb.Fatalf("got %v and %d charges, want an epoch other than %d and none", err, s.charged()-before, s.epoch)
	}
	return e.Current
}

func (s *sender) charged() int64 {
	d, _ := s.m.Peek("p", "k", policy.Requested{}, s.m.now)
	return sequenceLimit - d.Remaining
}

// TestRetryOfOvertakenBatch: batch 7 dies with the leader, before or after it was committed. Batch 8
// commits, and 7 is retried on a replica that was restored from a snapshot.
func TestRetryOfOvertakenBatch(t *testing.T) {
	for _, committed := range []bool{false, true} {
		s := newSender(t, newSequenceJournal(t, DefaultSettings()), "", 1)
		var first Result
		if committed {
			first = s.send(s.item(7, 1))
		}
		s.send(s.item(8, 0, 7))
		s.m = thaw(t, s.m.Freeze())
		retry := s.apply(s.item(7, 0), s.item(7, 1), s.item(7, 1)).Results
		if retry[0].First != nil || (retry[1].First != nil) != committed ||
			committed && !slices.Equal(retry[1].Decisions, first.Decisions) ||
			!slices.Equal(retry[2].Decisions, retry[1].Decisions) || s.charged() != 3 {
			t.Errorf("committed = %v: the retry got %+v after %+v, and %d of 3 items were charged", committed, retry, first, s.charged())
		}
	}
}

// TestDelayedDuplicateIsNeverExecuted delays a copy of batch 1 until its response is gone, in each way
// in which that can happen.
func TestDelayedDuplicateIsNeverExecuted(t *testing.T) {
	for name, forget := range map[string]func(*sender){
		"acknowledged": func(s *sender) { s.send(s.item(2, 0)) },
		"acknowledged, and listed by a delayed batch": func(s *sender) {
			s.send(s.item(3, 0, 2))
			s.send(s.item(2, 0, 1))
			s.send(s.item(4, 0, 1))
		},
		"ended": func(s *sender) { s.send(EndSequence{s.id}) },
		"idle": func(s *sender) {
			s.now += SequenceIdle
			s.send(Sweep{})
			if n, weight := s.m.Sequences(); n+weight != 0 {
				s.tb.Errorf("%d idle sequences of weight %d are left", n, weight)
			}
		},
		"recovered": func(s *sender) { s.send(Recover{Generation: 2, To: s.m.now}) },
	} {
		t.Run(name, func(t *testing.T) {
			s := newSender(t, newSequenceJournal(t, DefaultSettings()), "", 1)
			s.send(s.item(1, 0))
			forget(s)
			for range 2 { // The first copy may create a new record.
				res := s.send(s.item(1, 0))
				if _, stale := errors.AsType[*EpochError](res.Err); !stale && !errors.Is(res.Err, ErrBatchReused) {
					t.Errorf("the duplicate got %+v, want a refusal", res)
				}
			}
		})
	}
}

func TestClockStepDoesNotExpireSequence(t *testing.T) {
	s := newSender(t, newSequenceJournal(t, DefaultSettings()), "", 1)
	s.send(s.item(1, 0))
	s.send(Step{To: s.m.now + 2*SequenceIdle})
	s.send(Sweep{})
	if res := s.send(s.item(1, 0)); res.First == nil {
		t.Errorf("the retry got %+v, want the stored response", res)
	}
}

func TestSequenceDoesNotGrowWithItems(t *testing.T) {
	s := newSender(t, newSequenceJournal(t, DefaultSettings()), "", 1)
	var sizes []int
	for number := uint64(200); number < 400; number++ {
		items := make([]Command, 50)
		for i := range items {
			items[i] = s.item(number, i, 1) // Batch 1 stays unacknowledged, like one with a slow item.
		}
		s.now += clock.Millis(1)
		s.apply(items...)
		sizes = append(sizes, len(bytesOf(t, s.m.Freeze())))
	}
	_, weight := s.m.Sequences()
	if first, last := sizes[0], sizes[len(sizes)-1]; weight != emptySequenceWeight+2+50 || last > first+200 || s.charged() != 10_000 {
		t.Errorf("after %d items, the weight is %d, and the snapshot has grown from %d to %d bytes", s.charged(), weight, first, last)
	}
}

// TestUnacknowledgedBatchesAreBounded lets one caller fill its part of the bound. Other callers are not
// affected, and the caller itself is served again once it acknowledges its batches.
func TestUnacknowledgedBatchesAreBounded(t *testing.T) {
	settings := DefaultSettings()
	settings.MaxStateBytes = 96 << 10
	j := newSequenceJournal(t, settings)
	greedy := newSender(t, j, "greedy", 1)
	var res Result
	for position := 0; res.Err == nil; position++ {
		res = greedy.send(greedy.item(1, position))
	}
	if !errors.Is(res.Err, ErrExhausted) || res.Reached == nil || res.Reached.Owner != "greedy" || greedy.charged() > 160 {
		t.Errorf("after %d items: %+v, want that greedy has reached its part", greedy.charged(), res)
	}
	if res := greedy.send(greedy.item(100, 0, 1, 2, 3, 4, 5)); !errors.Is(res.Err, ErrExhausted) {
		t.Errorf("a batch that lists batches that never arrived got %+v, want ErrExhausted", res)
	}
	other := newSender(t, j, "other", 2)
	for who, res := range map[string]Result{"other": other.send(other.item(1, 0)), "greedy": greedy.send(greedy.item(2, 0))} {
		if res.Err != nil {
			t.Errorf("%s: %v", who, res.Err)
		}
	}
}

func TestOneSequenceIsBounded(t *testing.T) {
	s := newSender(t, newSequenceJournal(t, DefaultSettings()), "", 1)
	var open []uint64
	var err error
	for number := uint64(1); err == nil && number < 20; number++ {
		h := BatchHeader{Sequence: s.id, Epoch: s.epoch, Number: number, Unacknowledged: open}
		err = s.send(&Sequenced{Batch: h, Command: NewCheck("p", 1, make([]string, MaxCheckKeys)...)}).Err
		open = append(open, number)
	}
	if _, weight := s.m.Sequences(); !errors.Is(err, ErrExhausted) || weight > MaxSequenceDecisions {
		t.Errorf("got %v at weight %d, want ErrExhausted at no more than %d", err, weight, MaxSequenceDecisions)
	}
}
