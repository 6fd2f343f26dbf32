package region

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A RootClock is the part of a parent's reply that describes the root's clock. All its instants
// are on that clock.
type RootClock struct {
	// ID is the id of the root cluster.
	ID string
	// RootStamp is the timestamp of a log entry of the root, so the root's clock has reached it.
	RootStamp clock.Millis
	// Latest is an upper bound on the root's clock when the parent replied, not counting steps of
	// that clock after RootStamp. If the parent is the root, Latest equals RootStamp. It is 0 if
	// the reply carries no clock sample, because the parent grants nothing at present.
	Latest clock.Millis
	// SteppedAt is the root's clock just after its last step up to RootStamp, or 0.
	SteppedAt clock.Millis
	// PolicyVersion is the version of the root's policies at RootStamp.
	PolicyVersion uint64
	// Rates are the widest clock rates of all clusters on the path from the root.
	Rates clock.Rates
}

// ParentState is what a region knows about its parent and about the root's clock.
//
// Root, Term and SentAt form the clock sample: the leader of Term read SentAt from the region's
// clock, then sent a request, and the reply contained Root.
type ParentState struct {
	// Holder is the region's identity at its parent. Owner is "" if the cluster is not a region.
	// Seq is the sequence number of the newest reply that was applied.
	escrow.Holder

	Root   RootClock
	Term   uint64
	SentAt clock.Millis

	// LastReplyAt is when the newest clock sample was applied, on the region's clock. It is 0 if
	// there has been none.
	LastReplyAt clock.Millis
	// EarliestAtReply is the value that Earliest had at LastReplyAt, or 0 before the first sample of the session.
	EarliestAtReply clock.Millis

	// ForgottenStart is the latest start, on the parent's clock, of a term whose pending units the
	// region has forgotten, or 0. No timestamp proves that a term is over, because a request whose
	// reply was lost may have extended it. So the region refuses such a term if it reappears; see
	// AcceptsAsFirst.
	ForgottenStart clock.Millis

	// MirroredVersion is the version of the parent's policies that the region has copied
	// completely, or 0.
	MirroredVersion uint64
	// UnreportedDivisor says which part of a key's bound on unreported credits belongs to the edges of this
	// region and of its own regions. 0 counts as 1. See escrow.MaxLongLease.
	UnreportedDivisor uint32
	// Unreachable is true while the parent does not reply, or replies that it grants nothing.
	Unreachable bool
	// ParentCutOff is true if Unreachable is set although the parent replies, because the parent gets no
	// grants from its own parent. It may still decide forwarded requests as the home of their keys.
	ParentCutOff bool
	// Removed is true if the parent has removed this region.
	Removed bool
}

// Latest returns an upper bound on the root's clock when the clock of the region's leader shows
// now (Lemma 3 in docs/proofs/regions.md). The region computes lease TTLs from this bound. Latest
// returns 0 and false unless the clock sample is from the given term, because the clock of a new
// leader may be behind that of the previous one.
func (p *ParentState) Latest(term uint64, now clock.Millis) (at clock.Millis, ok bool) {
	if p.Root.Latest == 0 || p.Term != term {
		return 0, false
	}
	return min(p.Root.Latest+p.Root.Rates.MaxElapsed(now-p.SentAt), clock.MaxInstant), true
}

// Earliest returns a low estimate of the root's clock when the region's clock shows now, or 0 before
// the first clock sample of the session. It never decreases within a session.
// It is a lower bound unless the root lost time in an election or an outage.
func (p *ParentState) Earliest(now clock.Millis) clock.Millis {
	if p.EarliestAtReply == 0 {
		return 0
	}
	return min(p.EarliestAtReply+p.Root.Rates.MinElapsed(now-p.LastReplyAt), clock.MaxInstant)
}

// HomeTime returns the time, on the root's clock, at which the region decides its delegated keys when its own clock shows now. It is
// never before the stamp of a delegation. It begins anew with each session, which is safe because no key is used in two sessions.
func (p *ParentState) HomeTime(now clock.Millis) clock.Millis {
	return p.Earliest(now)
}

// RoundTrip returns the duration of the latest exchange with the parent in ms, but at most a second.
// The cap matters after a step of the region's clock, which inflates the duration.
func (p *ParentState) RoundTrip() clock.Millis { return min(p.LastReplyAt-p.SentAt, 1000) }

// IsStale reports whether a reply must be refused because the region has already applied a newer
// one. The reply is to the request with the sequence number seq, and contains root.
func (p *ParentState) IsStale(seq uint64, root *RootClock) bool {
	if seq <= p.Seq {
		return true
	}
	hasSample := root.Latest != 0
	isOlder := root.RootStamp < p.Root.RootStamp || root.PolicyVersion < p.Root.PolicyVersion
	return hasSample && isOlder
}

// ApplySample replaces the clock sample. The leader of term sent a request at sentAt, and applies
// the reply, which contains root, at now. root.Latest must not be 0.
//
// NB: the sample is replaced even if the old one gives a tighter bound. The root's clock may have
// stepped in between, and credits granted after a step must not be leased by a sample from before.
func (p *ParentState) ApplySample(root RootClock, term uint64, sentAt, now clock.Millis) {
	p.EarliestAtReply = max(p.Earliest(now), root.RootStamp)
	p.LastReplyAt = now
	p.Root, p.Term, p.SentAt = root, term, min(sentAt, now)
}

// DropSample invalidates the clock sample, so that Latest fails until the next reply.
func (p *ParentState) DropSample() { p.Root.Latest = 0 }

// Step records that the region's clock has jumped forward by the given amount. Earliest ignores
// the jump, so that a wrong wall clock in the region cannot open the windows of delegated keys.
// Latest counts it as elapsed time, which is safe for an upper bound.
func (p *ParentState) Step(by clock.Millis) {
	if p.LastReplyAt != 0 {
		p.LastReplyAt += by
	}
}

// NoEscrowError returns the error for a request for which the region holds nothing that it may use:
// ErrParentUnreachable or ErrNoEscrow.
func (p *ParentState) NoEscrowError() error {
	if p.Unreachable {
		return ErrParentUnreachable
	}
	return ErrNoEscrow
}
