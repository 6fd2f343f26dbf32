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

// A callFunc makes one call of throttlekit.v1 at one node. It returns what the response
// metadata reason.ResponseToHeader says.
type callFunc = func(ctx context.Context, req, res proto.Message) (answers string, err error)

// A idempotentRequest request has an idempotency key.
type idempotentRequest interface {
	proto.Message
	GetIdempotencyKey() string
}

// maxRetryDelay is between attempts of one call.
const maxRetryDelay = 50 * time.Millisecond

// callWithRetry sends a request to one node after the other, until one answers, Patience is over,
// or the loop has found out that the coordinator is away. The idempotency key is the same each time, so it does no harm if a node executed
// the call without an answer. taken says whether that may be so, if there is an error.
//
// The error wraps ErrUnavailable only if the edge's own timeouts have expired. If ctx ends first, the error is that of ctx, and the
// edge goes on to find out whether the cluster is unreachable, for the sake of later callers.
func (e *Edge) callWithRetry(ctx context.Context, streak *failureStreak, req idempotentRequest, res proto.Message) (maybeExecuted bool, err error) {
	defer func() {
		if err != nil && (ctx.Err() != nil || errors.Is(err, ErrUnavailable)) {
			e.probeCluster()
		}
	}()
	for from := e.now(); ; {
		sent := e.now()
		actx, cancel := attemptContext(ctx, e.cfg.AttemptTimeout)
		answers, err := e.call(actx, req, res)
		cancel()
		if err == nil {
			err = e.validateReplyHeader(answers, req.GetIdempotencyKey())
			if err == nil {
				streak.reset()
				return false, nil
			}
			proto.Reset(res)
			if e.nodes != nil {
				e.nodes.skip()
			}
		}
		final, again := classifyError(err)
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
		if failingSince := min(from, streak.extend(sent, now)); e.unreachable.Load() || now-failingSince >= clock.Nanos(e.cfg.UnavailableAfter) {
			return maybeExecuted, final
		}
		select {
		case <-time.After(mathrand.N(maxRetryDelay)):
		case <-ctx.Done():
			return maybeExecuted, ctx.Err()
		}
	}
}

// probeCluster makes the edge's exchange loop send an exchange, even an empty one. The loop retries with its own timeouts, and
// so finds out whether the cluster is unreachable and when it is back.
func (e *Edge) probeCluster() {
	e.mu.Lock()
	e.forceExchange = e.forceExchange || !e.closing
	e.mu.Unlock()
	e.queue.signal()
}

// A failureStreak records since when all attempts under one policy have failed. It lets callers that each wait for less than
// Config.UnavailableAfter detect an outage that exchanges do not reveal, such as a region that is cut off from its parent. Attempts that
// their callers abandoned are not recorded. Safe for concurrent use.
type failureStreak struct {
	mu          sync.Mutex
	active      bool
	first, last clock.Nanos // when the first failed attempt was sent, and when the latest one failed
}

// maxStreakGap is the longest time between two failures that count as the same outage.
const maxStreakGap = clock.Nanos(10 * time.Second)

// extend records an attempt that was sent at sent and failed at now. It returns when the streak began.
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

// validateReplyHeader returns an error unless answers names the cluster of this edge, and the
// idempotency key of the request. Otherwise the answer is to somebody else, or a node
// made it up because it found no leader.
func (e *Edge) validateReplyHeader(answers, key string) error {
	e.mu.Lock()
	own := e.holder.Owner
	e.mu.Unlock()
	i := strings.LastIndexByte(answers, ' ')
	switch {
	case i < 0 || answers[i+1:] != key:
		return fmt.Errorf("%w: it says %q", escrow.ErrUnexpectedResponse, abbreviate(answers))
	case own != "" && answers[:i] != own:
		return &otherClusterError{answers[:i]}
	}
	return nil
}

// classifyError translates a status, and reports whether to try another node.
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
