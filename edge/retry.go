package edge

import (
	"context"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// A callFunc sends one throttlekit.v1 RPC to one node. The result answers is the value of the
// response header reason.ResponseToHeader, which identifies the cluster and the request.
type callFunc = func(ctx context.Context, req, res proto.Message) (answers string, err error)

// An idempotentRequest is a request with an idempotency key, which makes it safe to retry.
type idempotentRequest interface {
	proto.Message
	GetIdempotencyKey() string
}

// maxRetryDelay is the upper bound of the random delay between two attempts of callWithRetry.
const maxRetryDelay = 50 * time.Millisecond

// callWithRetry sends req to one node after another until it gets a valid response or an error that
// is not worth retrying. It gives up once attempts have been failing for Config.UnavailableAfter,
// including those of earlier calls in streak, or the exchange loop has found the cluster to be
// unreachable. All attempts carry the same idempotency key, so a retry is harmless if a node
// executed the request but its response was lost. If err is not nil, maybeExecuted reports whether
// that may have happened.
//
// The error wraps ErrUnavailable only if the edge's own timeouts have expired. If ctx ends first,
// the error is that of ctx, and the edge goes on to find out whether the cluster is unreachable,
// for the sake of later callers.
func (e *Edge) callWithRetry(
	ctx context.Context, streak *failureStreak, req idempotentRequest, res proto.Message,
) (maybeExecuted bool, err error) {
	defer func() {
		if err != nil && (ctx.Err() != nil || errors.Is(err, ErrUnavailable)) {
			e.probeCluster()
		}
	}()
	for from := e.now(); ; {
		sent := e.now()
		actx, cancel := attemptContext(ctx, e.cfg.AttemptTimeout)
		responseTo, err := e.call(actx, req, res)
		cancel()
		if err == nil {
			err = e.validateReplyHeader(responseTo, req.GetIdempotencyKey())
			if err == nil {
				streak.reset()
				return false, nil
			}
			proto.Reset(res)
			if e.nodes != nil {
				e.nodes.skipNode()
			}
		}
		final, again := classifyError(err)
		// A node that attaches a reason other than OutcomeUnknown has not executed the request.
		why := reason.Of(err)
		maybeExecuted = maybeExecuted || again && (why == "" || why == reason.OutcomeUnknown)
		if ctx.Err() != nil {
			return maybeExecuted, ctx.Err()
		}
		if !again {
			streak.reset()
			return maybeExecuted, final
		}
		now := e.now()
		if failingSince := min(from, streak.extend(sent, now)); e.unreachable.Load() ||
			now-failingSince >= clock.Nanos(e.cfg.UnavailableAfter) {
			return maybeExecuted, final
		}
		select {
		case <-time.After(mathrand.N(maxRetryDelay)):
		case <-ctx.Done():
			return maybeExecuted, ctx.Err()
		}
	}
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
// reveal, such as a region that is cut off from its parent. Attempts that their callers abandoned
// are not recorded. A failureStreak is safe for concurrent use.
type failureStreak struct {
	mu sync.Mutex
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
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.active || sent-s.last > maxStreakGap {
		s.active, s.first = true, sent
	}
	s.last = now
	return s.first
}

// reset records that the cluster responded.
func (s *failureStreak) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.active = false
}

// validateReplyHeader returns an error unless responseTo, the value of reason.ResponseToHeader,
// names this edge's cluster and the request's idempotency key. Any other response belongs to a
// different request, or was produced by a node that could not reach a leader.
func (e *Edge) validateReplyHeader(responseTo, key string) error {
	e.mu.Lock()
	own := e.holder.Owner
	e.mu.Unlock()
	i := strings.LastIndexByte(responseTo, ' ')
	switch {
	case i < 0 || responseTo[i+1:] != key:
		return fmt.Errorf("%w: its header names %q", escrow.ErrUnexpectedResponse, abbreviate(responseTo))
	case own != "" && responseTo[:i] != own:
		return &otherClusterError{responseTo[:i]}
	}
	return nil
}

// classifyError wraps the error of an RPC in the matching error of this package, and reports
// whether the RPC should be retried at another node.
func classifyError(err error) (final error, again bool) {
	switch {
	case errors.Is(err, ErrClosed):
		return err, false
	case errors.Is(err, escrow.ErrUnexpectedResponse), errors.Is(err, ErrOtherCluster):
		return fmt.Errorf("%w: %w", ErrUnavailable, err), true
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
		return fmt.Errorf("%w: %w", ErrUnavailable, err), true
	}
	return fmt.Errorf("%w: %w", ErrRefused, err), false
}
