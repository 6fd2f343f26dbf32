package escrow

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bug"
)

// A Report is what a holder tells the owner of one budget: its totals for a window.
type Report struct {
	Window         Millis // start of the window; 0 before the first answer
	Used, Returned Credits
}

// In returns r if it is about w, and otherwise the zero Report.
func (r Report) In(w Window) Report {
	if r.Window != w.Start {
		return Report{}
	}
	return r
}

// An Ask is a question about one budget. Need and Want are totals for the window, too.
type Ask struct {
	Report
	Need, Want Credits // the smallest grant that is of use, and the grant that it would like; 0 for none
}

// An Answer is the answer of the owner about one budget.
type Answer struct {
	Window      Window
	Now         Millis  // on the owner's clock
	Granted     Credits // to this holder in this window, a total
	TTL         Millis  // for how long it may be spent, on the owner's clock
	Limit, Left Credits // limit of the budget, and what can still be granted
}

// Possible reports whether a can be the answer of a ledger to an ask with this report.
// Its window must be the current one, and the ttl must end within it.
func (a *Answer) Possible(r Report) bool {
	inRange := func(c Credits) bool { return c >= 0 && c <= MaxCredits }
	return a.Window.Contains(a.Now) && a.Window.Start >= r.Window && a.TTL >= 0 && a.TTL <= a.Window.End-a.Now &&
		inRange(a.Granted) && inRange(a.Limit) && inRange(a.Left) &&
		(a.Window.Start != r.Window || a.Granted >= r.Used+r.Returned)
}

// Renewable reports whether the window lasts longer than the ttl, so that the
// lease can be renewed.
func (a *Answer) Renewable() bool { return a.TTL < a.Window.End-a.Now-clock.Resolution }

// Recalls reports whether the owner wants unspent credits back: the ttl is 0,
// though the window has not ended. That happens when a limit was lowered or a
// window is called in.
func (a *Answer) Recalls() bool { return a.TTL == 0 && a.Renewable() }

// A Holding has the totals of one holder for one budget, in the newest window
// that it knows. It does not say until when the credits may be spent: an edge
// has a Lease for that. A holder that lends its credits to others must go by
// the newest answer alone.
type Holding struct {
	Window Window
	Allotment
}

// Hear returns the holding after an answer. If that is about a later window,
// the totals begin anew. If it is about an earlier one, ok is false and nothing
// changes. Answers may come late or several times, since totals only grow.
func (h Holding) Hear(a Answer) (after Holding, ok bool) {
	switch {
	case a.Window.Start < h.Window.Start:
		return h, false
	case a.Window.Start > h.Window.Start:
		h = Holding{}
	}
	h.Window = a.Window
	h.Granted = max(h.Granted, a.Granted)
	return h, true
}

// Disagrees reports whether an answer to the newest question shows that the
// owner has forgotten a grant. Then the holder must start over.
func (h Holding) Disagrees(a Answer) bool {
	return a.Window.Start == h.Window.Start && a.Granted < h.Granted
}

// Ask returns an ask with the present totals, for credits beyond those that
// were used or returned. need is the smallest number that is of use, and want
// how many the holder would like. With both 0 it only reports.
//
// Credits that count as returned here must not be spendable any more: an answer
// that is under way may grant them again.
func (h Holding) Ask(need, want Credits) Ask {
	if bug.Planted(bug.ReturnEarly) {
		h.Returned += h.Unspent() / 2
	}
	q := Ask{Report: Report{h.Window.Start, h.Used, h.Returned}}
	gone := h.Used + h.Returned
	if need > 0 {
		q.Need = min(gone+need, MaxCredits)
	}
	if want > 0 {
		q.Want = min(gone+want, MaxCredits)
	}
	return q
}

// News reports whether the owner does not know the present totals yet. told is
// the newest report that it answered.
func (h Holding) News(told Report) bool { return h.Differs(told.In(h.Window)) }

// Differs reports whether a report about the same window has other totals.
func (a Allotment) Differs(r Report) bool { return a.Used != r.Used || a.Returned != r.Returned }

// Forgettable reports whether the holder may forget the budget without starting
// over. After any grant it must remember the budget until an answer is about a
// later window, even if all was returned: the owner would tell it the same
// total again.
func (a Allotment) Forgettable() bool { return a.Granted == 0 }
