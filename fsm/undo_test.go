package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"testing"

	"github.com/cespare/xxhash/v2"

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
func plainCheck(cost int64) *Charge {
	return &Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: cost}}}
}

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

// The caller chooses the nonce, so it must not be able to cancel the difference between the hashes of two commands.
func TestUndoWithAForgedNonce(t *testing.T) {
	hashes := []func([]byte) uint64{xxhash.Sum64, func(command []byte) uint64 {
		f := (&wrappedView{constant: [2][]byte{command}}).fingerprint(0)
		return binary.LittleEndian.Uint64(f[:])
	}}
	runUndoTests(t, "limit: 1000, period: month", func(j undoTest) {
		j.send(plainCheck(900))
		item, isItem := j.send(plainCheck(1)).(*Sequenced)
		for i := 0; isItem && i < len(hashes); i++ {
			forged := *item
			forged.Command = plainCheck(600)
			forged.Batch.Nonce ^= hashes[i](appendCommand(nil, item.Command)) ^ hashes[i](appendCommand(nil, forged.Command))
			if err := j.apply(&Undo{&forged}).Results[0].Err; !errors.Is(err, ErrBatchReused) {
				j.t.Errorf("the forged undo got %v", err)
			}
		}
		j.wantUsed("p", 901)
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

func TestUndoOfAKeyBeyondMaxKeys(t *testing.T) {
	for name, test := range map[string]struct {
		settings string
		cost     int64
		want     UndoOutcome
	}{
		"counted in the sketch":    {"onMaxKeys: sketch", 6, UndoKept},
		"without a cost":           {"onMaxKeys: sketch", 0, UndoNothingCharged},
		"denied in shadow mode":    {"onMaxKeys: sketch, shadow: true", 7, UndoNothingCharged},
		"admitted without a count": {"onMaxKeys: allow", 6, UndoNothingCharged},
	} {
		t.Run(name, func(t *testing.T) {
			runUndoTests(t, "limit: 10, period: 1h, maxKeys: 1, "+test.settings, func(j undoTest) {
				j.must(plainCheck(1))
				j.must(&Charge{Parts: []Part{{Policy: "p", Key: "other", Cost: 4}}})
				j.wantUndo(j.send(&Charge{Parts: []Part{{Policy: "p", Key: "other", Cost: test.cost}}}), test.want)
			})
		})
	}
}

func TestUndoOfATurnKeepsThePacing(t *testing.T) {
	const paced = "strategy: leakyBucket, limit: 1, period: 1m, maxDelay: 1s, windows: {day: {limit: 300, period: day}}"
	runUndoTests(t, paced, func(j undoTest) {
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

func TestRetentionOfResponses(t *testing.T) {
	const free = "limit: 100, period: month"
	for _, c := range []struct {
		policy                 string
		isUndoable, asksToWait bool
		retention              clock.Millis
	}{
		{allowance, false, false, 60_000}, {free, true, false, 600_000}, {free, false, true, 60_000}, {allowance, false, true, 600_000},
	} {
		for after, want := range map[clock.Millis]UndoOutcome{c.retention - 1: UndoGivenBack, c.retention: UndoNotFound} {
			j, check := newThenJournal(t, c.policy, 0), plainCheck(1)
			check.Undoable, check.AsksToWait = c.isUndoable, c.asksToWait
			request := &Idempotent{Command: check}
			j.must(request)
			j.reload()
			j.now += after
			if got := j.must(&Undo{request}).Undone; got != want {
				t.Errorf("%+v: got the outcome %d after %d ms", c, got, after)
			}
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
