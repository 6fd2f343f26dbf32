package share

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Holding is what one holder has of one ceiling, as a value. Its zero value with a Holder has
// nothing and may start no request. One goroutine asks the owner and calls the methods.
//
// Requests may be counted by other goroutines. These share two atomic variables with that
// one: the Word, and the reading Until. They must admit a request in this order:
//
//  1. read Until;
//  2. count the request in the Word, or refuse it;
//  3. read the clock: if it does not show less than Until, free the request again and refuse it.
//
// Before the last step the request must be one of those that are cancelled at the deadline.
//
// And an answer is published in this order: first the Word, then Until. Otherwise a request that
// was paused between two steps could start under a share that was taken away long ago. If Until
// becomes earlier, which only the first answer after StartOver can do, that is published before the Word,
// and step 3 reads Until once more.
type Holding struct {
	Holder  escrow.HolderID // who it is; what is told to others does not count
	Applied Generation      // newest generation in force
	Word    Word
	// Until is the reading of the holder's clock from which on no request may be started, and
	// those in flight are cancelled. The next answer ends that. It changes no share.
	Until clock.Nanos
	// First is the number of the first report whose answer counts, see Leave.
	First uint64
	// Told is the newest report, and Recalls whether the owner waits for another one.
	Told    Use
	Recalls bool
}

// Terms are what a holder needs to know to stop in time.
type Terms struct {
	Rates clock.Rates
	// Abort is how long a request may go on using the resource after it was cancelled.
	Abort clock.Nanos
}

// Report returns a report to send. seq is higher than in any report before, and want is how many
// requests the holder would like to have in flight. What is in use is read after the
// generation was in force: the report says that no more than that is left of older shares.
func (h *Holding) Report(seq uint64, want int64) Use {
	h.Told = Use{Seq: seq, Applied: h.Applied, InUse: h.Word.InUse(), Want: max(want, h.Word.InUse())}
	return h.Told
}

// Push handles a share that the owner sent by itself. It reports whether
// that changed anything: a share for another holder, and one that is older than what is in
// force, do not. A push never prolongs a share: it may have been under way for long.
func (h *Holding) Push(s Share) bool { return !h.inherits() && h.apply(s) }

// inherits reports whether the deadline is that of who the holder was before StartOver. It
// may be later than the end of any share of the new holder, if the ttl was shortened.
func (h *Holding) inherits() bool { return h.Applied == 0 && h.Until > 0 }

func (h *Holding) apply(s Share) bool {
	if s.Holder != h.Holder || s.Generation <= h.Applied || s.Share < 0 || s.Share > MaxShare {
		return false
	}
	h.Word, h.Applied, h.Recalls = h.Word.Become(s.Share), s.Generation, s.Recalls
	return true
}

// Answer handles the answer to report seq. sent is the holder's clock, read before that was sent.
// Answers may come late and in any order: each has a deadline that is safe.
func (h *Holding) Answer(s Share, seq uint64, sent clock.Nanos, terms Terms) {
	if s.Holder != h.Holder || seq < h.First {
		return
	}
	if h.inherits() {
		h.Until = math.MinInt64
	}
	if h.apply(s); s.Generation == h.Applied {
		h.Recalls = s.Recalls
	}
	h.Until = max(h.Until, sent+terms.Rates.Usable(s.TTL)-terms.Abort)
}

// Take starts n requests if the share has room for them at that reading of the clock. It is for a
// holder that does everything in one goroutine.
func (h *Holding) Take(at clock.Nanos, n int64) bool {
	w, ok := h.Word.Take(n)
	if !ok || at >= h.Until {
		return false
	}
	h.Word = w
	return true
}

// Owes reports whether the owner waits for what the holder could tell it now: that a lowered
// share is applied, or that no more than the share is in use any more. Then it should report at
// once, since others wait for that.
func (h *Holding) Owes() bool {
	share := h.Word.Share()
	return h.Recalls && h.Told.Applied < h.Applied || h.Told.InUse > share && h.Word.InUse() <= share
}

// Lacks reports whether the holder wants more than its share, and more than it told the owner. To
// report that sooner than usual helps only then. Pause says how soon.
func (h *Holding) Lacks(want int64) bool { return want > h.Word.Share() && want > h.Told.Want }

// Pause returns how long after its newest report a holder should wait before it reports only that
// it wants more, with so many holders of one ceiling. Together they send no more than two
// thousand such reports a second, and each at most twenty. If it wants twice as much as
// it told, it need not wait: so a holder that begins has its part after a few reports.
func (h *Holding) Pause(want, holders int64) clock.Nanos {
	const second = 1000 * clock.NanosPerMilli
	if want >= 2*h.Told.Want {
		return 0
	}
	return max(second/20, clock.Nanos(holders)*(second/2000))
}

// Leave gives everything back. Nothing may be in use. It returns the last report, with number seq,
// which may be sent several times. Afterwards the holder may begin again, with a later report. Answers
// to the earlier ones do not count any more, since the owner has given the share to others. The share
// itself stays as it was, without a deadline: if the owner never hears of this, it will not
// name it anew.
func (h *Holding) Leave(seq uint64) Use {
	h.First, h.Until, h.Recalls = seq+1, math.MinInt64, false
	h.Told = Use{Seq: seq, Applied: h.Applied, Leave: true}
	return h.Told
}

// StartOver makes h another holder, which has no share. Requests in flight go on until the
// deadline that they had, and after the first answer to the new holder until the deadline of that.
func (h *Holding) StartOver(as escrow.HolderID) {
	*h = Holding{Holder: as, Word: h.Word.Become(0), Until: h.Until}
}
