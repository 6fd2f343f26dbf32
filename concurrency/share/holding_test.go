package share_test

import (
	"testing"

	"github.com/tkcoord/tkcoord/concurrency/share"
)

func TestHolding(t *testing.T) {
	h := share.Holding{Holder: 7}
	if h.Take(0, 1) {
		t.Error("a holder that received no share started a request")
	}
	use := h.Report(1, 3)
	if use != (share.Report{Seq: 1, Want: 3}) {
		t.Errorf("reported %+v", use)
	}
	if h.ApplyPush(share.Share{Holder: 8, Generation: 5, Share: 9}) {
		t.Error("took the share of another holder")
	}
	if !h.ApplyPush(share.Share{Holder: 7, Generation: 4, Share: 3}) || h.Take(0, 1) {
		t.Error("a push prolonged a share")
	}
	h.ApplyResponse(share.Share{Holder: 7, Generation: 3, Share: 1, TTL: 4000}, 1, 100*milli, terms)
	if want := 100*milli + terms.Rates.Usable(4000) - terms.AbortTime; h.Deadline != want || h.Word.Share() != 3 || h.Applied != 4 {
		t.Errorf("after a response that was overtaken by a push: %+v, want until %d", h, want)
	}
	if !h.Take(h.Deadline-1, 3) || h.Take(h.Deadline-1, 1) || h.Word.InUse() != 3 {
		t.Errorf("a share of 3 has %d in use", h.Word.InUse())
	}
	h.Report(2, 3)
	h.Word = h.Word.Free(2)
	if h.Take(h.Deadline, 1) {
		t.Error("a request started at the deadline")
	}

	// The share is lowered below what is in use.
	h.Word, _ = h.Word.Take(2)
	h.ApplyPush(share.Share{Holder: 7, Generation: 6, Share: 1, Recalls: true})
	if !h.OwesReport() {
		t.Error("owes no acknowledgement of a lower share")
	}
	h.Report(3, 3)
	if h.OwesReport() {
		t.Error("owes a report just after it")
	}
	h.Word = h.Word.Free(1)
	if h.OwesReport() {
		t.Error("owes a report though more than the share is still in use")
	}
	h.Word = h.Word.Free(1)
	if !h.OwesReport() {
		t.Error("owes no report when only the share is in use")
	}
	h.Report(4, 3)

	h.Word = h.Word.Free(1)
	if use := h.Leave(5); !use.Leave || h.Take(0, 1) {
		t.Errorf("after it left with %+v a holder starts requests", use)
	}
	h.ApplyResponse(share.Share{Holder: 7, Generation: 6, Share: 1, TTL: 4000}, 4, 100*milli, terms)
	if h.Take(0, 1) {
		t.Error("a response from before it left counts")
	}
	h.Report(6, 1)
	h.ApplyResponse(share.Share{Holder: 7, Generation: 6, Share: 1, TTL: 4000}, 6, 100*milli, terms)
	if !h.Take(0, 1) {
		t.Error("a holder whose final report was lost cannot rejoin")
	}

	until := h.Deadline
	h.StartOver(9)
	if h.Holder != 9 || h.Applied != 0 || h.Word.Share() != 0 || h.Word.InUse() != 1 || h.Deadline != until {
		t.Errorf("another holder begins with %+v", h)
	}
}

func TestWord(t *testing.T) {
	w := share.Word(0).WithShare(share.MaxShare)
	if w.Share() != share.MaxShare || w.InUse() != 0 {
		t.Errorf("%d of %d", w.InUse(), w.Share())
	}
	w, ok := w.Take(share.MaxShare)
	if _, more := w.Take(1); !ok || more || w.InUse() != share.MaxShare || w.Share() != share.MaxShare {
		t.Errorf("%d of %d in use", w.InUse(), w.Share())
	}
	w = w.WithShare(2)
	if w.Share() != 2 || w.InUse() != share.MaxShare {
		t.Errorf("%d of %d in use", w.InUse(), w.Share())
	}
	if _, ok := w.Free(share.MaxShare - 1).Take(2); ok {
		t.Error("3 of 2 can be in use")
	}
}

func TestDemand(t *testing.T) {
	var d share.Demand
	d.Observe(5)
	d.Observe(2)
	d.Rotate(1)
	if d.Want() != 5 {
		t.Errorf("wants %d, want the 5 of a moment ago", d.Want())
	}
	d.Rotate(0)
	if d.Want() != 1 {
		t.Errorf("wants %d, want the 1 of the second before", d.Want())
	}
}
