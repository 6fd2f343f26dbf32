package edge

import (
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

const (
	// maxRetryJitter is the upper bound of the random delay before a check or a ticket's
	// request is sent again.
	maxRetryJitter = 50 * time.Millisecond
	// maxRetryHint bounds the delay that a node can ask for.
	maxRetryHint = 10 * time.Second
)

// retryHint returns how long the node that sent err has asked the edge to wait, or 0 if it has not.
// err may be nil.
func retryHint(err error) time.Duration { return min(reason.RetryDelay(err), maxRetryHint) }

// retryDelay returns how long to wait after a request has failed with err: the node's hint, plus a
// random time below the hint or jitter, whichever is longer. The random time keeps the edges that an
// overloaded node has shed together from returning together.
func retryDelay(err error, jitter time.Duration) time.Duration {
	hint := retryHint(err)
	return hint + mathrand.N(max(hint, jitter))
}

// isBackpressure reports whether an error's reason means that the cluster works but accepts no more
// requests for now. Neither another node nor an immediate retry helps then.
func isBackpressure(why string) bool { return why == reason.Overloaded || why == reason.NoSpace }

// isCutOff reports whether err is the response of a region that needs its parent for the request, and
// has found the parent to be unreachable. All nodes of the region would respond alike, so the response is
// final. It says nothing about other requests, which the region may be able to decide by itself.
func isCutOff(err error) bool { return reason.Of(err) == reason.ParentUnreachable }

// unavailableError returns the error for callers of a request that failed with err and may be retried.
func unavailableError(err error) error {
	if reason.Of(err) == reason.Overloaded {
		return fmt.Errorf("%w: %w: %w", ErrUnavailable, ErrOverloaded, err)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// probeCluster makes the edge's exchange loop send an exchange, even an empty one. The loop retries
// with its own timeouts, and so finds out whether the cluster is unreachable and when it is back.
func (e *Edge) probeCluster() {
	e.mu.Lock()
	e.forceExchange = e.forceExchange || !e.closing
	e.mu.Unlock()
	e.queue.signal()
}

// A failureStreak records since when all attempts under one policy have failed. It lets callers
// that each wait for less than Config.UnavailableAfter detect an outage that exchanges do not
// reveal, such as a region whose parent fails every call. The zero value has no failures.
// decider.mu guards it.
type failureStreak struct {
	// active is true if an attempt has failed since the cluster last responded.
	active bool
	// first is when the first failed attempt was sent, and last is when the latest attempt failed,
	// on the edge's clock.
	first, last clock.Nanos
}

// maxStreakGap is the longest time from one failure to the start of the next failed attempt for
// which both belong to the same outage.
const maxStreakGap = clock.Nanos(10 * time.Second)

// extend records an attempt that was sent at sent and failed at now. It returns the time at which
// the streak began. All times are on the edge's clock.
func (s *failureStreak) extend(sent, now clock.Nanos) clock.Nanos {
	if !s.active || sent-s.last > maxStreakGap {
		s.active, s.first = true, sent
	}
	s.last = now
	return s.first
}

// reset records that the cluster responded.
func (s *failureStreak) reset() { s.active = false }

// classifyError wraps the error of an RPC in the matching error of this package, and reports
// whether the RPC should be retried.
func classifyError(err error) (final error, again bool) {
	switch {
	case errors.Is(err, ErrClosed):
		return err, false
	case errors.Is(err, escrow.ErrUnexpectedResponse), errors.Is(err, ErrOtherCluster), reason.Of(err) == reason.Overloaded:
		return unavailableError(err), true
	case isCutOff(err):
		return fmt.Errorf("%w: %w", errParentUnreachable, err), false
	case reason.Of(err) == reason.UnknownPlan:
		return fmt.Errorf("%w: %w", ErrUnknownPlan, err), false
	case reason.Of(err) == reason.UnknownReservation:
		return fmt.Errorf("%w: %w", ErrUnknownReservation, err), false
	case reason.Of(err) == reason.UnknownReference:
		return fmt.Errorf("%w: %w", ErrUnknownReference, err), false
	case reason.Of(err) == reason.ReferenceReused:
		return fmt.Errorf("%w: %w", ErrReferenceReused, err), false
	case reason.Of(err) == reason.NotCounted:
		return fmt.Errorf("%w: %w", ErrNotCounted, err), false
	case reason.Of(err) == reason.AlreadySettled:
		return fmt.Errorf("%w: %w", ErrSettled, err), false
	}
	for _, c := range []struct {
		code codes.Code
		is   error
	}{
		{codes.NotFound, ErrUnknownPolicy}, {codes.Unimplemented, ErrUnsupported},
		{codes.InvalidArgument, ErrInvalid}, {codes.ResourceExhausted, ErrExhausted},
	} {
		if status.Code(err) == c.code {
			return fmt.Errorf("%w: %w", c.is, err), false
		}
	}
	switch status.Code(err) {
	case codes.Unavailable, codes.Unknown, codes.DeadlineExceeded, codes.Canceled:
		return unavailableError(err), true
	case codes.Unauthenticated:
		return fmt.Errorf("%w: %w", ErrRefused, tokenError{err}), false
	}
	return fmt.Errorf("%w: %w", ErrRefused, err), false
}

// A tokenError wraps the status of a call without a valid token. Its message names the settings of this package, in place of the
// node's advice about headers.
type tokenError struct{ status error }

func (e tokenError) Error() string {
	problem, _, _ := strings.Cut(status.Convert(e.status).Message(), "; ")
	return problem + "; set Config.TokenFile, or TKCOORD_TOKEN_FILE with ConfigFromEnv, to a file with a valid token"
}

func (e tokenError) Unwrap() error { return e.status }
