package escrow

import (
	"cmp"
	"fmt"
	"math"
)

// This file has the rules of a recall, by which the owner of a budget gets leased credits back
// before it denies a request; see G8 in docs/proofs/denials.md. The limit never depends on these rules.
// A recall only asks holders to report their usage or to return credits earlier than they would
// have, and credits come back only through Report.

const (
	// RecallTimeout is how long holders have to answer a recall, in ms.
	RecallTimeout Millis = 1000
	// RecallGrace is how long a recall lasts after its last answer, in ms. The requests that waited
	// for it are decided in that time, before the returned credits can be leased again.
	RecallGrace Millis = 50
	// ReportInterval is the minimum time from the end of one recall of a budget to the next recall
	// of reports, in ms. It bounds the load that requests can cause without being charged.
	ReportInterval Millis = 200
)

// A RecallKind says what a recall asks of the holders.
type RecallKind uint8

const (
	NoRecall RecallKind = iota
	// RecallReports asks the holders for their current totals. They keep their credits.
	RecallReports
	// RecallReturns asks the holders to return their unspent credits. No credits are granted while
	// it lasts.
	RecallReturns
)

// A Recall is the state of the latest recall in a ledger's window. Its times are on the owner's
// clock.
type Recall struct {
	Kind RecallKind
	// End is when the recall ends: RecallTimeout after its start, or RecallGrace after its last
	// answer if that is earlier.
	End Millis
	// SilentSince is the end of the first recall in this window that a holder did not answer, or 0.
	SilentSince Millis
	// Needed is the number of unleased credits that the smallest request waiting for a recall of
	// reports needs. It is 0 for a recall of returns.
	Needed Credits
}

// A HolderStatus says whether the owner can expect a holder to answer a recall.
type HolderStatus uint8

const (
	// Responsive is the status of a holder that owes no answer.
	Responsive HolderStatus = iota
	// Awaited is the status of a holder that has not answered the latest recall yet. Once that
	// recall has ended, Awaited means the same as Silent.
	Awaited
	// Silent is the status of a holder that did not answer a recall in time, or of a region that has
	// only unrecoverable credits left. No request waits for it again. Its lease is not renewed until it
	// has no unspent credits or is granted more; see Claim.Unrecoverable.
	Silent
)

// recallState is the part of a Ledger that exists only after a recall.
type recallState struct {
	Recall
	// awaited is the number of accounts with the status Awaited.
	awaited int
}

// Leased classifies the credits that holders may not have spent, by whether a recall can get them
// back. Credits of holders whose sessions have ended are in neither field.
type Leased struct {
	// Recallable credits belong to holders that are expected to answer a recall.
	Recallable Credits
	// Delayed credits belong to silent holders, which may return them later.
	Delayed Credits
}

// Unspent returns how many leased credits are reported neither as used nor as returned. It takes
// constant time.
func (l *Ledger) Unspent() Credits { return max(0, l.outstanding-l.used-l.untracked) }

// Leased classifies the holders' unspent credits at now. hasSession reports whether a holder can
// still send requests. Leased takes time linear in the number of holders.
func (l *Ledger) Leased(now Millis, hasSession func(HolderID) bool) (leased Leased) {
	l.eachAccount(func(h HolderID, a *account) {
		switch {
		case a.Unspent() <= 0 || !hasSession(h):
		case a.status == Responsive, a.status == Awaited && l.Recalling(now) != NoRecall:
			leased.Recallable += a.Unspent()
		default:
			leased.Delayed += a.Unspent()
		}
	})
	return leased
}

// recall returns the state of the latest recall in the window, or nil.
func (l *Ledger) recall() *recallState { return l.readLeases().recall }

// LatestRecall returns the state of the latest recall in the window, which is zero if there was
// none.
func (l *Ledger) LatestRecall() Recall {
	if l.recall() == nil {
		return Recall{}
	}
	return l.recall().Recall
}

// Recalling returns the kind of the recall that runs at now, or NoRecall.
func (l *Ledger) Recalling(now Millis) RecallKind {
	if l.recall() == nil || now >= l.recall().End {
		return NoRecall
	}
	return l.recall().Kind
}

// AwaitsAnswers reports whether a recall runs at now that a holder has yet to answer.
func (l *Ledger) AwaitsAnswers(now Millis) bool {
	return l.Recalling(now) != NoRecall && l.recall().awaited > 0
}

// RecallFor starts or continues the recall for a request that needs more unleased credits than
// there are, but that the recallable credits might cover. It calls notify for each holder that must
// be told, and returns the time at which the request should be decided again at the latest.
//
// If a request does not fit although more credits than the floor are unleased, it is unusually
// large. A denied request is not charged, so a client could send such requests to cancel all leases
// at no cost. RecallFor therefore first recalls only the holders' reports, and ContinueRecall
// recalls their credits if the request can still fit afterwards.
func (l *Ledger) RecallFor(needed Credits, now Millis, hasSession func(HolderID) bool, notify func(HolderID, RecallKind)) Millis {
	switch {
	case l.Recalling(now) == RecallReturns:
	case l.Left() <= floorOf(l.readLeases().leaseCost):
		l.StartRecall(RecallReturns, now, hasSession, notify)
	case l.AwaitsAnswers(now):
		l.recall().Needed = min(l.recall().Needed, needed)
	case l.recall() != nil && now < l.recall().End+ReportInterval:
		return l.recall().End + ReportInterval
	default:
		l.StartRecall(RecallReports, now, hasSession, notify)
		l.recall().Needed = needed
	}
	return l.recall().End
}

// ContinueRecall must be called after RecordAnswer. After the last answer to a recall of reports,
// it recalls the holders' credits if those could still cover the request, whether or not that
// request still waits.
func (l *Ledger) ContinueRecall(now Millis, hasSession func(HolderID) bool, notify func(HolderID, RecallKind)) {
	if l.Recalling(now) != RecallReports || l.recall().awaited > 0 {
		return
	}
	if missing := l.recall().Needed - l.Left(); missing > 0 && missing <= l.Leased(now, hasSession).Recallable {
		l.StartRecall(RecallReturns, now, hasSession, notify)
	}
}

// NeedsEarlyRecall reports whether left, the number of unleased credits, has fallen to the floor
// while holders have unspent credits from leases that Target has capped. Recalling them now spares
// later requests the wait. After a recall of returns, it is false until the next such lease.
func (l *Ledger) NeedsEarlyRecall(left Credits) bool {
	cost := l.readLeases().leaseCost
	return cost > 0 && left <= floorOf(cost) && l.Unspent() > 0
}

// StartRecall starts a recall of the given kind at now, unless returns are already being recalled.
// It calls notify for each holder that has recallable credits.
func (l *Ledger) StartRecall(kind RecallKind, now Millis, hasSession func(HolderID) bool, notify func(HolderID, RecallKind)) {
	running := l.Recalling(now)
	if running == RecallReturns {
		return
	}
	s := l.editLeases()
	if s.recall == nil {
		s.recall = new(recallState)
	}
	r := s.recall
	r.SilentSince = l.SilentSince(now)
	l.eachAccount(func(h HolderID, a *account) {
		if a.status == Awaited && running == NoRecall {
			l.setStatus(a, Silent)
		}
		if a.status != Silent && a.Unspent() > 0 && hasSession(h) {
			l.setStatus(a, Awaited)
			notify(h, kind)
		}
	})
	r.Kind, r.End, r.Needed = kind, now+RecallTimeout, 0
	if r.awaited == 0 {
		r.End = now + RecallGrace
	}
	if kind == RecallReturns {
		s.leaseCost = 0
	}
}

// SilentSince returns the end of the first recall in the window that a holder did not answer, or 0
// if there was none before now.
func (l *Ledger) SilentSince(now Millis) Millis {
	r := l.recall()
	if r == nil {
		return 0
	}
	hasTimedOut := r.awaited > 0 && now >= r.End
	if hasTimedOut && r.SilentSince == 0 {
		return r.End
	}
	return r.SilentSince
}

// RecordAnswer updates the status of h after Report has recorded the totals of its newest request.
// A holder has answered a recall of reports with any such request, and a recall of returns once it
// has no unspent credits.
func (l *Ledger) RecordAnswer(h HolderID, now Millis) {
	a := l.find(h)
	if a == nil {
		return
	}
	waited := l.AwaitsAnswers(now)
	hasReported := a.status == Awaited && l.Recalling(now) == RecallReports
	if a.Unspent() <= 0 || hasReported {
		l.setStatus(a, Responsive)
	}
	if waited && l.recall().awaited == 0 {
		l.recall().End = min(l.recall().End, now+RecallGrace)
	}
}

// RecordUnrecoverable may be called after RecordAnswer, with the Claim.Unrecoverable of the same
// request. If h has no other unspent credits, the recall stops waiting for h, which becomes Silent.
func (l *Ledger) RecordUnrecoverable(h HolderID, unrecoverable Credits, now Millis) {
	if l.recall() == nil {
		return
	}
	a, r := l.find(h), l.recall()
	if a == nil || a.status != Awaited || a.Unspent() > unrecoverable {
		return
	}
	r.SilentSince = cmp.Or(l.SilentSince(now), now)
	l.setStatus(a, Silent)
	if r.awaited == 0 {
		r.End = min(r.End, now+RecallGrace)
	}
}

// MustReturn reports whether a response to h at now must tell it to return its unspent credits.
// Every response repeats that, because the notice of a recall can be lost, or overtake a grant.
func (l *Ledger) MustReturn(h HolderID, now Millis) bool {
	if l.recall() == nil {
		return false
	}
	switch l.StatusOf(h) {
	case Silent:
		return true
	case Awaited:
		return l.Recalling(now) != RecallReports
	case Responsive:
		return l.Recalling(now) == RecallReturns
	}
	return false
}

// StatusOf returns the status of h, which is Responsive for an unknown holder.
func (l *Ledger) StatusOf(h HolderID) HolderStatus {
	if a := l.find(h); a != nil {
		return a.status
	}
	return Responsive
}

func (l *Ledger) setStatus(a *account, status HolderStatus) {
	if a.status == Awaited {
		l.recall().awaited--
	}
	if status == Awaited {
		l.recall().awaited++
	}
	a.status = status
}

// LoadRecall restores the values of LatestRecall and LeaseCost from a snapshot. It must be called
// before LoadStatus, and returns an error if a value is out of range.
func (l *Ledger) LoadRecall(r Recall, leaseCost Credits) error {
	isInvalid := r.Kind > RecallReturns || (r.Kind == NoRecall && r != Recall{})
	if isInvalid || leaseCost < 0 || leaseCost > math.MaxUint32 {
		return fmt.Errorf("recall %+v or lease cost %d is out of range", r, leaseCost)
	}
	if r.Kind != NoRecall {
		l.editLeases().recall = &recallState{Recall: r}
	}
	if leaseCost > 0 {
		l.editLeases().leaseCost = uint32(leaseCost)
	}
	return nil
}

// LoadStatus restores the status of a holder that Load has added. It returns an error if the holder
// cannot have that status.
func (l *Ledger) LoadStatus(h HolderID, status HolderStatus) error {
	a := l.find(h)
	lacksRecall := l.recall() == nil && status != Responsive
	if a == nil || status > Silent || lacksRecall {
		return fmt.Errorf("holder %d cannot have the status %d", h, status)
	}
	l.setStatus(a, status)
	return nil
}
