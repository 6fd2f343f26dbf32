package edgehttp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/felixge/httpsnoop"
	"github.com/tkcoord/tkcoord/edge"
)

// AdmitOptions are Options for Admit. Begin with DefaultAdmitOptions.
type AdmitOptions struct {
	Options
	// GuardKey returns the key under a guard whose policy has a limit for each key; else it is nil.
	GuardKey func(*http.Request) string
	// DropOn5xx counts a response with a status from 500 on as dropped, which lowers an adaptive limit.
	DropOn5xx bool
}

// DefaultAdmitOptions are DefaultOptions.
func DefaultAdmitOptions() AdmitOptions { return AdmitOptions{Options: DefaultOptions()} }

// Admit returns middleware that limits requests on all axes, see edge.Axes.Admit. A refusal on any of
// them is answered by Limited, and what could not be decided as by New.
//
// The slot of a request is released when its handler has ended, and not before, also if the client is
// gone. It counts as dropped if the handler panics, or if the context of the request has ended by
// then. That context also ends when this process is fenced; a handler that then returns without a
// response is answered for by Unavailable.
func Admit(x edge.Axes, o AdmitOptions) (func(http.Handler) http.Handler, error) {
	if err := errors.Join(o.Validate(), x.Validate()); err != nil {
		return nil, fmt.Errorf("admit requests: %w", err)
	}
	o.PolicyName = cmp.Or(o.PolicyName, x.Policy())
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			req := edge.Request{Key: o.Key(r), Cost: o.Cost(r)}
			if o.GuardKey != nil {
				req.GuardKey = o.GuardKey(r)
			}
			a, err := x.Admit(r.Context(), req)
			defer a.Release(edge.Ignored) // if a hook panics
			if !o.applyDecision(w, r, a.Decision, err) {
				return
			}
			a.Do(r.Context(), func(ctx context.Context) edge.Outcome {
				status := 0
				next.ServeHTTP(recordStatus(w, &status), r.WithContext(ctx))
				if status == 0 && a.Context().Err() != nil {
					o.Unavailable(w, r, a.Decision) // else the server would say 200
				}
				if o.DropOn5xx && status >= http.StatusInternalServerError {
					return edge.Dropped
				}
				return edge.OK
			})
		})
	}, nil
}

// recordStatus returns a writer that stores the status of the response. It has the same optional methods as w.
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
		Flush: func(next httpsnoop.FlushFunc) httpsnoop.FlushFunc {
			return func() { note(http.StatusOK); next() }
		},
	})
}
