package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// A region leases pending units to its holders as the root does: each holder has a term of its own,
// on the region's clock, and the credits of a term that expires count as assumed. The region reports
// those credits to its parent like any others, and only the root charges them to the strategy.
// escrow/region/pending.go has the rules for the region's own lease.

// expireTerms ends the terms that have expired at now. The escrow must not be in the sums of its
// policy.
//
// No timer is needed: while a holder has unspent credits, the region keeps renewing its own lease,
// and each reply of the parent calls expireTerms.
func (s *regionEscrow) expireTerms(now clock.Millis) {
	if now < s.termsLastUntil {
		return
	}
	s.termsLastUntil = clock.MaxInstant
	s.terms = slices.DeleteFunc(s.terms, func(t leaseTerm) bool {
		if t.expiresAt <= now {
			s.assumed += s.ChargeExpired(t.holder)
			return true
		}
		s.termsLastUntil = min(s.termsLastUntil, t.expiresAt)
		return false
	})
	s.terms = bound.Shrink(s.terms)
}

// checkTermsLastUntil returns an error if expireTerms would skip a term that has expired.
func (s *regionEscrow) checkTermsLastUntil() error {
	if slices.ContainsFunc(s.terms, func(t leaseTerm) bool { return t.expiresAt < s.termsLastUntil }) {
		return fmt.Errorf("the terms %+v are next examined at %d", s.terms, s.termsLastUntil)
	}
	return nil
}

// updateTerm begins, extends or removes the term of a holder that gets a response with the given
// TTL at now, so that the term outlasts every TTL and exists as long as the holder's account does.
func (s *regionEscrow) updateTerm(h escrow.HolderID, now, ttl clock.Millis) {
	i, hasTerm := s.terms.find(h)
	expiresAt := min(now+ttl+clock.Resolution, clock.MaxInstant)
	switch hasAccount := s.HasHolder(h); {
	case hasTerm && !hasAccount:
		s.terms = bound.Shrink(slices.Delete(s.terms, i, i+1))
	case hasAccount && !hasTerm:
		s.terms = slices.Insert(s.terms, i, leaseTerm{holder: h, start: now, expiresAt: expiresAt})
		s.termsLastUntil = min(s.termsLastUntil, expiresAt)
	case hasTerm:
		s.terms[i].expiresAt = max(s.terms[i].expiresAt, expiresAt)
	}
}

// applyClockStep moves the ends of the holders' leases after the region's clock has jumped from before to
// now. The region's own lease counts the step as elapsed time, which only ends it early.
func (s *regionEscrow) applyClockStep(before, now clock.Millis) {
	s.ShiftLeases(before, now)
	if s.IsPending() {
		s.terms.shift(now - before)
		s.LastReplyAt = min(s.LastReplyAt+now-before, clock.MaxInstant)
	}
}

// expirePendingLeases ends the region's leases of pending units, whose deadlines are invalid if the
// region's clock may have fallen behind.
func (e *regionEngine) expirePendingLeases() {
	cow.EditAllLater(e.escrows, func(s *regionEscrow) {
		if s.IsPending() {
			s.RaftTerm = 0
		}
	})
}
