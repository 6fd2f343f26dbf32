package edgehttp

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/felixge/httpsnoop"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
)

// AdmitOptions configures [Admit]. Start from [DefaultAdmitOptions].
type AdmitOptions struct {
	Options
	// ConcurrencyKey returns a request's key for the concurrency limiter. It is required if its
	// policy sets perKey, and must be nil otherwise.
	ConcurrencyKey func(*http.Request) string
	// Value returns a request's value for Axes.Prices. If it is nil, each request has the value 1.
	Value func(*http.Request) float64
	// Duration returns how long a request is expected to hold its slot. If it is nil, Prices.Slot has
	// no effect.
	Duration func(*http.Request) time.Duration
	// DropOn5xx counts a response with status 500 or above as dropped, which lowers an adaptive
	// limit.
	DropOn5xx bool
}

// DefaultAdmitOptions returns AdmitOptions with the values of [DefaultOptions].
func DefaultAdmitOptions() AdmitOptions { return AdmitOptions{Options: DefaultOptions()} }

// Admit returns middleware that decides requests with [edge.Axes.Admit]. A denial on any axis is
// passed to Options.Limited, and errors are handled as by [New].
//
// The slot of a request is released only when its handler returns, even if the client disconnects
// earlier. The request counts as dropped if the handler panics, or if the request's context has
// ended by then. The handler's context is also canceled when this process loses its concurrency
// share. If the handler then returns without writing a response, Options.Unavailable writes one. If it
// has begun a response with 200 and without a Content-Length, the middleware panics with
// [http.ErrAbortHandler], so that the client does not take a truncated body for a complete one.
func Admit(x edge.Axes, o AdmitOptions) (func(http.Handler) http.Handler, error) {
	if err := errors.Join(o.Validate(), x.Validate()); err != nil {
		return nil, fmt.Errorf("admit requests: %w", err)
	}
	if o.RefundIf != nil {
		return nil, fmt.Errorf("admit requests: %w", middleware.ErrRefundIf)
	}
	o.PolicyName = cmp.Or(o.PolicyName, x.Policy())
	return func(next http.Handler) http.Handler {
		return answerPreflights(func(w http.ResponseWriter, r *http.Request) {
			req := edge.Request{Key: o.Key(r), Cost: o.Cost(r), Value: 1}
			if o.Value != nil {
				req.Value = o.Value(r)
			}
			if o.Duration != nil {
				req.Duration = o.Duration(r)
			}
			if o.Plan != nil {
				req.Plan = o.Plan(r)
			}
			if o.ConcurrencyKey != nil {
				req.ConcurrencyKey = o.ConcurrencyKey(r)
			}
			if middleware.RequestLacksKey(x, req, o.ConcurrencyKey != nil) {
				o.applyDecision(w, r, edge.Decision{}, middleware.ErrEmptyKey)
				return
			}
			a, err := x.Admit(r.Context(), req)
			// Release the slot even if a callback in Options panics. A second Release has no
			// effect.
			defer a.Release(edge.Ignored)
			if !o.applyDecision(w, r, a.Decision, err) {
				return
			}
			isTruncated := false
			a.Do(r.Context(), func(ctx context.Context) edge.Outcome {
				status := 0
				next.ServeHTTP(recordStatus(w, &status), r.WithContext(ctx))
				switch isLost := a.Context().Err() != nil; {
				case isLost && status == 0:
					// Without this, net/http would send status 200 for the aborted request.
					o.Unavailable(w, r, a.Decision)
				case isLost && status == http.StatusOK && w.Header().Get("Content-Length") == "":
					isTruncated = true
				}
				if o.DropOn5xx && status >= http.StatusInternalServerError {
					return edge.Dropped
				}
				return edge.OK
			})
			if isTruncated {
				panic(http.ErrAbortHandler)
			}
		})
	}, nil
}

// recordStatus wraps w so that the response's status code is stored in *status. The result
// implements the same optional interfaces as w.
func recordStatus(w http.ResponseWriter, status *int) http.ResponseWriter {
	note := func(code int) {
		if *status == 0 && code >= http.StatusOK {
			*status = code
		}
	}
	return httpsnoop.Wrap(w, httpsnoop.Hooks{
		WriteHeader: func(next httpsnoop.WriteHeaderFunc) httpsnoop.WriteHeaderFunc {
			return func(code int) { note(code); next(code) }
		},
		Write: func(next httpsnoop.WriteFunc) httpsnoop.WriteFunc {
			return func(b []byte) (int, error) { note(http.StatusOK); return next(b) }
		},
		ReadFrom: func(next httpsnoop.ReadFromFunc) httpsnoop.ReadFromFunc {
			return func(r io.Reader) (int64, error) { note(http.StatusOK); return next(r) }
		},
		Hijack: func(next httpsnoop.HijackFunc) httpsnoop.HijackFunc {
			return func() (net.Conn, *bufio.ReadWriter, error) {
				conn, buffer, err := next()
				if err == nil {
					*status = cmp.Or(*status, http.StatusSwitchingProtocols)
				}
				return conn, buffer, err
			}
		},
		Flush: func(next httpsnoop.FlushFunc) httpsnoop.FlushFunc {
			return func() { note(http.StatusOK); next() }
		},
	})
}
