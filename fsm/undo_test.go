package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// An undoTest identifies requests in one of the two ways that an Undo accepts.
type undoTest struct {
	changeJournal
	// identify returns c with a new identity.
	identify func(c *Charge) Command
}

// runUndoTests runs test with request IDs and with items of a batch. p is the definition of the policy p, and the key k has 1,000 credits.
func runUndoTests(t *testing.T, p string, test func(undoTest)) {
	for _, way := range []string{"ID", "batch"} {
		t.Run(way, func(t *testing.T) {
			j, n := undoTest{changeJournal: newThenJournal(t, p, 1000)}, 0
			header := BatchHeader{Sequence: SequenceID{1}, Number: 1}
			refusal, _ := errors.AsType[*EpochError](j.apply(&Sequenced{Batch: header, Command: plainCheck(1)}).Results[0].Err)
			header.Epoch = refusal.Current
			j.identify = func(c *Charge) Command {
				n++
				if way == "ID" {
					return &Idempotent{Key: IdempotencyKey{byte(n)}, Command: c}
				}
				return &Sequenced{Batch: header, Position: n, Command: c}
			}
			test(j)
		})
	}
}

// plainCheck returns a check of the key k under the policy p.
func plainCheck(cost int64) *Charge { return &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: cost}}} }

// send applies c with a new identity, and returns the command with that identity.
func (j undoTest) send(c *Charge) Command {
	j.t.Helper()
	request := j.identify(c)
	j.must(request)
	return request
}

// wantUndo undoes a request twice, with a restart in between, and then expects that a late attempt is refused.
func (j undoTest) wantUndo(request Command, want UndoOutcome) {
	j.t.Helper()
	for range 2 {
		if got := j.must(&Undo{request}); got.Undone != want {
			j.t.Errorf("the undo has the result %+v, want the outcome %d", got, want)
		}
		j.reload()
	}
	if err := j.apply(request).Results[0].Err; !errors.Is(err, ErrUndone) {
		j.t.Errorf("a late attempt got %v", err)
	}
}

func (j undoTest) wantUsed(name string, want escrow.Credits) {
	j.t.Helper()
	if got := j.statusOf(name).Used; got != want {
		j.t.Errorf("the key has used %d units of %s, want %d", got, name, want)
	}
}

func TestUndoRepaysTheBalanceFirst(t *testing.T) {
	runUndoTests(t, allowance, func(j undoTest) {
		first := j.send(plainCheck(60))
		j.send(plainCheck(70))
		j.wantSplit(100, 30, 970)
		j.wantUndo(first, UndoGivenBack)
		j.wantSplit(70, 0, 1000)
	})
}

func TestUndoGivesBackOnlyItsOwnCharge(t *testing.T) {
	runUndoTests(t, "limit: 100, period: month", func(j undoTest) {
		j.send(plainCheck(90))
		denied := j.send(plainCheck(20))
		want := UndoNothingCharged
		if denied.kind() == KindIdempotent { // A denial is not stored under an ID.
			want = UndoNotFound
		}
		j.wantUndo(denied, want)
		j.wantUndo(j.identify(plainCheck(5)), UndoNotFound)

		c := plainCheck(1)
		request := j.send(c)
		c.Parts[0].Cost = 50
		if err := j.apply(&Undo{request}).Results[0].Err; !errors.Is(err, ErrOtherRequest) && !errors.Is(err, ErrBatchReused) {
			j.t.Errorf("the undo of a higher cost got %v", err)
		}
		debit := plainCheck(2)
		debit.Parts[0].Incurred = true
		if err := j.apply(&Undo{j.send(debit)}).Results[0].Err; !errors.Is(err, ErrUnsupported) {
			j.t.Errorf("the undo of a debit got %v", err)
		}
		j.wantUsed("p", 93)
	})
}

func TestUndoUnderEachStrategy(t *testing.T) {
	const refunds = ", applicationRefunds: true"
	for _, c := range []struct {
		policy     string
		asksToWait bool
		want       UndoOutcome
	}{
		{"limit: 10, period: 1h", true, UndoGivenBack},
		{"limit: 10, period: 1h, fairShare: true", false, UndoGivenBack},
		{"strategy: tokenBucket, limit: 10, period: 1h", false, UndoKept},
		{"strategy: slidingWindowLog, limit: 10, period: 1h", false, UndoKept},
		{"strategy: tokenBucket, limit: 10, period: 1h" + refunds, false, UndoGivenBack},
		{"strategy: slidingWindowLog, limit: 10, period: 1h" + refunds, true, UndoKept},
		{"strategy: leakyBucket, limit: 10, period: 1h, maxDelay: 1s" + refunds, false, UndoKept},
	} {
		t.Run(fmt.Sprint(c.policy, " ", c.asksToWait), func(t *testing.T) {
			runUndoTests(t, c.policy, func(j undoTest) {
				check := plainCheck(1)
				check.AsksToWait = c.asksToWait
				j.wantUndo(j.send(check), c.want)
				j.wantUsed("p", map[UndoOutcome]escrow.Credits{UndoKept: 1}[c.want])
			})
		})
	}
}

func TestUndoOfATurnKeepsThePacing(t *testing.T) {
	runUndoTests(t, "strategy: leakyBucket, limit: 1, period: 1m, maxDelay: 1s, windows: {day: {limit: 300, period: day}}", func(j undoTest) {
		check := plainCheck(1)
		check.Lead = 1
		j.wantUndo(j.send(check), UndoGivenBack)
		if s := j.statusOf("p"); s.Windows[0].Used != 0 || j.must(check).Decisions[0].Allowed {
			j.t.Errorf("the quota has kept the turn, or the bucket has got it back: %+v", s)
		}
	})
}

func TestUndoAfterARenewalCorrectsTheEndedPeriod(t *testing.T) {
	runUndoTests(t, allowance+", "+subscriptionKeys, func(j undoTest) {
		j.must(subscription(j.now-10*dayMillis, j.now+1000, 0, "p"))
		request := j.send(plainCheck(130))
		j.now += 2000
		j.send(plainCheck(7))
		j.wantUndo(request, UndoGivenBack)
		j.wantSplit(7, 0, 1000)
	})
}

func TestUndoOfAStackOutlastsOneOfItsPolicies(t *testing.T) {
	runUndoTests(t, allowance, func(j undoTest) {
		request := j.send(&Charge{Parts: []Part{{Policy: "q", Key: "k", Cost: 5}, {Policy: "p", Key: "k", Cost: 5}}})
		j.must(Policies{Delete: []string{"q"}})
		j.wantUndo(request, UndoGivenBack)
		j.wantUsed("p", 0)
	})
}

func TestUndoCancelsAReservationWithItsFinalParts(t *testing.T) {
	runUndoTests(t, allowance, func(j undoTest) {
		j.put("lock: {concurrency: {limit: 1}}")
		reserve := func() *Charge {
			return &Charge{Reservation: &ReservationTerms{TTL: 5000, Owner: "shop"}, Parts: []Part{
				{Policy: "p", Key: "k", Cost: 150, Estimate: true}, {Policy: "q", Key: "k", Cost: 3}, {Policy: "lock", Cost: 1},
			}}
		}
		j.wantUndo(j.send(reserve()), UndoGivenBack)
		j.wantSplit(0, 0, 1000)
		j.wantUsed("q", 0)

		second := j.identify(reserve())
		made := j.must(second).Reservation
		if made == nil {
			j.t.Fatal("the permit of the first reservation is still held")
		}
		j.must(&Settle{ID: made.ID, Costs: []int64{10}, Owner: "shop"})
		if err := j.apply(&Undo{second}).Results[0].Err; !errors.Is(err, ErrSettled) {
			j.t.Errorf("the undo of a settled reservation got %v", err)
		}
		j.wantUsed("q", 3)
	})
}

func TestUndoableResponseIsKeptForTenMinutes(t *testing.T) {
	for _, c := range []struct {
		isUndoable bool
		after      clock.Millis
		want       UndoOutcome
	}{
		{false, 59_999, UndoGivenBack}, {false, 60_000, UndoNotFound}, {true, 599_999, UndoGivenBack}, {true, 600_000, UndoNotFound},
	} {
		j, check := newThenJournal(t, allowance, 0), plainCheck(1)
		check.Undoable = c.isUndoable
		request := &Idempotent{Command: check}
		j.must(request)
		j.reload()
		j.now += c.after
		if got := j.must(&Undo{request}).Undone; got != c.want {
			t.Errorf("%+v: got the outcome %d", c, got)
		}
	}
}

func TestUndoNeedsNoRoomForAStoredRequest(t *testing.T) {
	runUndoTests(t, allowance, func(j undoTest) {
		request := j.send(plainCheck(1))
		j.must(SetBounds{MaxStateBytes: 1})
		j.wantUndo(request, UndoGivenBack)
		if err := j.apply(&Undo{j.identify(plainCheck(1))}).Results[0].Err; !errors.Is(err, ErrExhausted) {
			j.t.Errorf("the undo of an unknown request has taken room: %v", err)
		}
	})
}

func TestUndoOfAnItemAfterItsBatch(t *testing.T) {
	runUndoTests(t, allowance, func(j undoTest) {
		item, isItem := j.send(plainCheck(1)).(*Sequenced)
		if !isItem {
			return
		}
		next := *item
		next.Batch.Number++
		j.must(&next)
		if err := j.apply(&Undo{item}).Results[0].Err; !errors.Is(err, ErrBatchReused) {
			j.t.Errorf("the undo of an acknowledged item got %v", err)
		}
		j.must(EndSequence{item.Batch.Sequence})
		res := j.must(&Undo{&next})
		if sequences, _ := j.m.Sequences(); res.Undone != UndoNotFound || sequences != 0 {
			j.t.Errorf("the undo in an ended sequence has the result %+v, and has left %d sequences", res, sequences)
		}
	})
}

func TestUndoChangesNoPartWhileAKeyIsDelegated(t *testing.T) {
	root, home := newJournal(t, DefaultSettings()), newJournal(t, DefaultSettings())
	id := delegate(root, home, Policies{Put: policiesOfFile(t, "  api: {limit: 1000, period: 24h}\n  p: {limit: 100, period: month}")}, 1)
	request := &Idempotent{Command: &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: 5}, {Policy: "api", Key: id.Key, Cost: 5}}}}
	root.must(request)
	if res := root.must(&Undo{request}); res.Wait == nil || res.Undone != 0 {
		t.Errorf("the undo has not waited for the key: %+v", res)
	}
	root.expectRemaining("p", "k", 95)
	if res := root.must(request); res.First == nil {
		t.Errorf("the response is gone, although the undo has done nothing: %+v", res)
	}

	atHome := &Idempotent{Command: &Charge{Parts: []Part{{Policy: "api", Key: id.Key, Cost: 1}}}}
	home.must(atHome)
	if res := home.must(&Undo{atHome}); res.Undone != UndoDecidedInRegion {
		t.Errorf("the undo at the home has the result %+v", res)
	}
	undoable := &Charge{Parts: atHome.Command.(*Charge).Parts, Undoable: true}
	if err := home.apply(undoable).Results[0].Err; !errors.Is(err, ErrForward) {
		t.Errorf("the home has decided an undoable check: %v", err)
	}
}

func TestJournalOfAnUndo(t *testing.T) {
	j := newJournalReader(t, "credits: {"+prepaid+"}, p: {"+allowance+", journal: true}")
	j.must(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: 500})
	request := &Idempotent{Command: plainCheck(130)}
	j.must(request)
	j.wantLines(OnBehalfOf("shop", &Undo{request}), "undo p +100 used 0 of 0 -30 drawn 0 shop", "undo credits +30 used 0 of 500 by p shop")
	j.wantLines(OnBehalfOf("shop", &Undo{request}))
}
