package share

import (
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Holding is one holder's state for one concurrency limit. A Holding with only Holder set has no
// share and admits no request. A single goroutine exchanges with the owner and calls the methods.
//
// Other goroutines may admit requests if Word and Deadline are published to them in two atomic
// variables. They must admit a request in this order:
//
//  1. Read Deadline.
//  2. Count the request in Word, or refuse it.
//  3. Read the clock. If it is not before Deadline, uncount the request and refuse it.
//
// Before step 3, the request must be registered for cancellation at the deadline.
//
// A response must be published in the opposite order: first Word, then Deadline. Otherwise a
// request that was paused between two steps could start under a share that was withdrawn long ago.
// Deadline can move earlier only with the first response after StartOver. In that case it is
// published before Word, and step 3 reads Deadline again.
type Holding struct {
	// Holder is this holder's ID. Shares that are addressed to other holders are ignored.
	Holder escrow.HolderID
	// Applied is the newest generation that the holder has applied.
	Applied Generation
	// Word holds the applied share and the in-flight count.
	Word Word
	// Deadline is the time, on the holder's monotonic clock, from which no request may start and
	// requests in flight are cancelled. The next response extends it. Reaching the deadline does
	// not change the share.
	Deadline clock.Nanos
	// FirstSeq is the lowest sequence number of a report whose response is still accepted; see
	// Leave.
	FirstSeq uint64
	// LastReport is the latest report that was made. Recalls is true if the owner is waiting for
	// another one; see Share.Recalls.
	LastReport Report
	Recalls    bool
}

// Margins are the parameters by which a holder shortens a share's TTL, so that it stops in time.
type Margins struct {
	Rates clock.Rates
	// AbortTime is how long a request may keep using the resource after it was cancelled.
	AbortTime clock.Nanos
}

// Report returns the next report to send. seq must be higher than that of every earlier report, and
// want is how many requests the holder would like to have in flight. The in-flight count is read
// after the reported generation was applied, so it bounds the requests that remain from older
// shares.
func (h *Holding) Report(seq uint64, want int64) Report {
	h.LastReport = Report{Seq: seq, Applied: h.Applied, InUse: h.Word.InUse(), Want: max(want, h.Word.InUse())}
	return h.LastReport
}

// ApplyPush applies a share that the owner sent unprompted, and reports whether it changed
// anything. It ignores a share for another holder, one that is out of range, and one that is not
// newer than the applied generation. It ignores every push while Deadline still dates from before
// StartOver. A push never extends the deadline, because it may have been delayed for any length of
// time.
func (h *Holding) ApplyPush(s Share) bool { return !h.hasInheritedDeadline() && h.apply(s) }

// hasInheritedDeadline reports whether Deadline still dates from before StartOver. If the TTL was
// shortened since, that deadline may be later than the expiry of any share of the new holder.
func (h *Holding) hasInheritedDeadline() bool { return h.Applied == 0 && h.Deadline > 0 }

func (h *Holding) apply(s Share) bool {
	if s.Holder != h.Holder || s.Generation <= h.Applied || s.Share < 0 || s.Share > MaxShare {
		return false
	}
	h.Word, h.Applied, h.Recalls = h.Word.WithShare(s.Share), s.Generation, s.Recalls
	return true
}

// ApplyResponse applies the response to report seq. sentAt is the holder's monotonic clock, read
// before that report was sent. Responses may arrive late and in any order, because the deadline of
// each is safe on its own. A response for another holder, or to a report from before FirstSeq, is
// ignored.
func (h *Holding) ApplyResponse(s Share, seq uint64, sentAt clock.Nanos, margins Margins) {
	if s.Holder != h.Holder || seq < h.FirstSeq {
		return
	}
	if h.hasInheritedDeadline() {
		h.Deadline = math.MinInt64
	}
	h.apply(s)
	if s.Generation == h.Applied {
		h.Recalls = s.Recalls
	}
	h.Deadline = max(h.Deadline, sentAt+margins.Rates.Usable(s.TTL)-margins.AbortTime)
}

// Take starts n requests if they fit within the share and the monotonic reading at is before the
// deadline. It is for a holder that runs in a single goroutine.
func (h *Holding) Take(at clock.Nanos, n int64) bool {
	w, ok := h.Word.Take(n)
	if !ok || at >= h.Deadline {
		return false
	}
	h.Word = w
	return true
}

// OwesReport reports whether the owner is waiting for something that the holder can now confirm:
// that it has applied a lowered share, or that its in-flight count is within its share again. The
// holder should then report immediately, because other holders are waiting for the capacity.
func (h *Holding) OwesReport() bool {
	share := h.Word.Share()
	return h.Recalls && h.LastReport.Applied < h.Applied || h.LastReport.InUse > share && h.Word.InUse() <= share
}

// Leave gives up the share and returns the final report, with sequence number seq. No requests may
// be in flight. The report may be sent more than once, and the holder may rejoin with a later
// report.
//
// Responses to earlier reports are ignored from now on, because the owner may have granted the
// capacity to others. Leave expires the deadline but keeps the share's value: if the final report
// is lost and the holder rejoins, the owner responds with the generation that the holder has
// already applied, so the holder would not apply the share again.
func (h *Holding) Leave(seq uint64) Report {
	h.FirstSeq, h.Deadline, h.Recalls = seq+1, math.MinInt64, false
	h.LastReport = Report{Seq: seq, Applied: h.Applied, Leave: true}
	return h.LastReport
}

// StartOver gives h a new holder ID and no share. Requests in flight keep their deadline until the
// first response to the new holder replaces it.
func (h *Holding) StartOver(as escrow.HolderID) {
	*h = Holding{Holder: as, Word: h.Word.WithShare(0), Deadline: h.Deadline}
}
