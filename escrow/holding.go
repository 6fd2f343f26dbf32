package escrow

import "github.com/tkcoord/tkcoord/clock"

// A Report carries a holder's totals for one budget and window to the budget's owner.
type Report struct {
	// Window is the start of the window, or 0 before the first response.
	Window         Millis
	Used, Returned Credits
}

// In returns r if r refers to window w, and otherwise the zero Report.
func (r Report) In(w Window) Report {
	if r.Window != w.Start {
		return Report{}
	}
	return r
}

// Precedes reports whether a holder that has sent r can continue in a window w in which it has no credits. That requires
// that w is later than the reported window, or that it is the same and r has no totals.
func (r Report) Precedes(w Window) bool {
	return r.Window < w.Start || r.Window == w.Start && r.Used+r.Returned == 0
}

// A LeaseRequest reports a holder's totals for one budget and requests credits.
type LeaseRequest struct {
	Report
	// Need is the smallest grant that is useful to the holder, and Want is the grant that it would
	// like. Both are totals for the window; 0 requests nothing.
	Need, Want Credits
}

// A LeaseResponse is the owner's response to a LeaseRequest.
type LeaseResponse struct {
	Window Window
	// Now is the instant, on the owner's clock, at which the owner made the response.
	Now Millis
	// Granted is the total granted to this holder in this window.
	Granted Credits
	// TTL is how long the granted credits may be spent, on the owner's clock.
	TTL Millis
	// Limit is the budget's limit, and Left is how many credits can still be granted.
	Limit, Left Credits
}

// ValidFor reports whether a ledger could have produced this response to a request that carried r.
// The window must contain Now and be no older than the reported one, the TTL must end within the
// window, Granted, Limit and Left must be in [0, MaxCredits], and, if the window is the reported
// one, Granted must cover the reported totals.
func (a *LeaseResponse) ValidFor(r Report) bool {
	inRange := func(c Credits) bool { return c >= 0 && c <= MaxCredits }
	hasValidWindow := a.Window.Contains(a.Now) && a.Window.Start >= r.Window
	if !hasValidWindow || a.TTL < 0 || a.TTL > a.Window.End-a.Now {
		return false
	}
	hasValidCredits := inRange(a.Granted) && inRange(a.Limit) && inRange(a.Left)
	coversReport := a.Window.Start != r.Window || a.Granted >= r.Used+r.Returned
	return hasValidCredits && coversReport
}

// Renewable reports whether the window outlasts the TTL, so that the lease can be renewed.
func (a *LeaseResponse) Renewable() bool { return a.TTL < a.Window.End-a.Now-clock.Resolution }

// IsRecall reports whether the owner wants unspent credits back, which it signals with a TTL of 0
// in a window that has not ended. That happens when a limit was lowered or a window is being
// revoked.
func (a *LeaseResponse) IsRecall() bool { return a.TTL == 0 && a.Renewable() }

// A Holding is one holder's totals for one budget, in the latest window that the holder knows. It
// has no deadline for spending the credits; an edge uses a Lease for that. A holder that grants its
// credits on to others must take the deadline from the latest response alone.
type Holding struct {
	Window Window
	Allotment
}

// Apply returns the holding updated with a response. If resp refers to a later window, the totals
// restart from zero. If it refers to an earlier window, ok is false and h is returned unchanged.
// Delayed and duplicate responses are harmless, because totals only grow.
func (h Holding) Apply(resp LeaseResponse) (after Holding, ok bool) {
	switch {
	case resp.Window.Start < h.Window.Start:
		return h, false
	case resp.Window.Start > h.Window.Start:
		h = Holding{}
	}
	h.Window = resp.Window
	h.Granted = max(h.Granted, resp.Granted)
	return h, true
}

// ConflictsWith reports whether resp, the response to the latest request, shows that the owner has
// lost a grant. If so, the holder must call Holder.StartOver.
func (h Holding) ConflictsWith(resp LeaseResponse) bool {
	return resp.Window.Start == h.Window.Start && resp.Granted < h.Granted
}

// Request returns a LeaseRequest that reports the current totals and requests credits beyond those
// already used or returned. need is the smallest useful number of such credits, and want is how
// many the holder would like. If both are 0, the request only reports.
//
// Credits that h counts as returned must no longer be spendable, because the owner may grant them
// again as soon as it receives the request.
func (h Holding) Request(need, want Credits) LeaseRequest {
	q := LeaseRequest{Report: Report{h.Window.Start, h.Used, h.Returned}}
	consumed := h.Used + h.Returned
	if need > 0 {
		q.Need = min(consumed+need, MaxCredits)
	}
	if want > 0 {
		q.Want = min(consumed+want, MaxCredits)
	}
	return q
}

// HasUnreported reports whether the owner has yet to learn the current totals. acked is the latest
// report to which the owner responded.
func (h Holding) HasUnreported(acked Report) bool { return h.Differs(acked.In(h.Window)) }

// Differs reports whether r, a report for the same window, has different totals from a.
func (a Allotment) Differs(r Report) bool { return a.Used != r.Used || a.Returned != r.Returned }

// CanForget reports whether the holder may drop its state for the budget without calling StartOver.
// After any grant the holder must keep that state until a response refers to a later window, even
// if it returned every credit. Otherwise it would mistake the owner's unchanged total for a new
// grant.
func (a Allotment) CanForget() bool { return a.Granted == 0 }
