// Package edgehttp provides net/http middleware that enforces rate and concurrency limits.
//
//	limit, err := edgehttp.New(e.Limiter("api"), edgehttp.DefaultOptions())
//	http.Handle("/", limit(handler))
//
// All middleware answers a CORS preflight itself, with 204. A preflight is not charged, and never
// reaches the limited handler. Put your CORS handler in front of the middleware, so that it answers
// preflights and adds its headers to a 429.
package edgehttp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/clientip"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
	"github.com/tkcoord/tkcoord/edge/tenant"
)

// A Limiter decides whether requests are admitted. *edge.Limiter implements it.
type Limiter interface {
	Check(ctx context.Context, key string, n int64) (edge.Decision, error)
	Policy() string
}

// Options configures how requests are counted and how denials are reported. Start from
// [DefaultOptions].
type Options struct {
	// Key returns the rate limit key of a request. See [ByClientIP] and, for policies whose keys
	// are tenants, [ByTenant]. A request with an empty key is passed to OnError and Unavailable.
	Key func(*http.Request) string
	// Cost returns the cost of a request. A value below 1 counts as 1.
	Cost func(*http.Request) int64
	// Plan returns the name of the policy's plan that applies to a request, or "" for none; see
	// [edge.PlanLimiter]. It may be nil. Derive the plan from the authenticated user, never from a header
	// that the client can choose.
	Plan func(*http.Request) string
	// RefundIf reports whether a request whose response has the given status gets its cost back; see
	// [edge.Limiter.CheckUndoable]. If the handler has sent no status, a panic counts as 500, and a deadline that
	// has passed as 503. A hijacked connection counts as 101. A request whose client has disconnected is
	// never refunded. The error of a refund is passed to OnError. RefundIf may be nil, and only [New]
	// supports it.
	RefundIf func(status int) bool
	// Emit enables the rate limit headers that Style selects, and Retry-After on refusals.
	Emit  bool
	Style headers.Style
	// PolicyName is the policy name that appears in the headers. If it is empty, the limiter's
	// policy name is used.
	PolicyName string
	// OnLimited is called for each denial, and OnError for each request that could
	// not be decided. Both may be nil.
	OnLimited func(*http.Request, edge.Decision)
	OnError   func(*http.Request, error)
	// Limited writes the response to a denied request, after the headers have been set. Unavailable
	// writes the response to a request that could not be decided and is not admitted. The defaults
	// send status 429 and 503, with one line of JSON that has the reason and the retry time.
	Limited, Unavailable func(http.ResponseWriter, *http.Request, edge.Decision)
}

// DefaultOptions returns options that use the client's address as the key, charge 1 per request,
// and send headers in the style headers.Draft. The key trusts no proxy, and logs one warning if it
// ignores X-Forwarded-For; see [ByClientIP].
func DefaultOptions() Options {
	return Options{
		Key: byAddress(middleware.NewDefaultKey("edgehttp.ByClientIP")), Cost: func(*http.Request) int64 { return 1 },
		Emit: true, Style: headers.Draft,
		Limited: writeTooManyRequests, Unavailable: writeUnavailable,
	}
}

// ByClientIP returns a function for Options.Key that derives the key from the client's address
// according to rule.
func ByClientIP(rule clientip.Rule) func(*http.Request) string {
	return byAddress(rule.Key)
}

func byAddress(key func(peer string, forwarded []string) string) func(*http.Request) string {
	return func(r *http.Request) string { return key(r.RemoteAddr, r.Header.Values("X-Forwarded-For")) }
}

// ByTenant is a function for Options.Key under fair shares. It returns the tenant that the
// authenticating middleware stored with [tenant.With].
func ByTenant(r *http.Request) string { return tenant.Of(r.Context()) }

// Validate returns an error that lists every missing or invalid field, or nil.
func (o *Options) Validate() error {
	var errs []error
	for _, f := range []struct {
		name    string
		missing bool
	}{
		{"Key", o.Key == nil}, {"Cost", o.Cost == nil}, {"Limited", o.Limited == nil}, {"Unavailable", o.Unavailable == nil},
	} {
		if f.missing {
			errs = append(errs, fmt.Errorf("%s: missing", f.name))
		}
	}
	if err := o.Style.Validate(); err != nil {
		errs = append(errs, fmt.Errorf("Style: %w", err))
	}
	return errors.Join(errs...)
}

// New returns middleware that limits requests. A request that could not be decided is admitted if
// the edge's fail policy says so, and is otherwise passed to Options.Unavailable. The fail policy
// does not apply to a request whose context ends before the decision.
func New(l Limiter, o Options) (func(http.Handler) http.Handler, error) {
	if err := o.Validate(); err != nil {
		return nil, fmt.Errorf("limit requests: %w", err)
	}
	if err := middleware.CheckLimiter(l, o.Plan != nil, o.RefundIf != nil); err != nil {
		return nil, fmt.Errorf("limit requests: %w", err)
	}
	if o.PolicyName == "" {
		o.PolicyName = l.Policy()
	}
	return func(next http.Handler) http.Handler {
		return answerPreflights(func(w http.ResponseWriter, r *http.Request) {
			limiter := l
			if o.Plan != nil {
				limiter = l.(middleware.PlanLimiter).WithPlan(o.Plan(r))
			}
			key, cost := o.Key(r), o.Cost(r)
			if key == "" {
				o.applyDecision(w, r, edge.Decision{}, middleware.ErrEmptyKey)
				return
			}
			if o.RefundIf == nil {
				if d, err := limiter.Check(r.Context(), key, cost); o.applyDecision(w, r, d, err) {
					next.ServeHTTP(w, r)
				}
				return
			}
			check, err := limiter.(middleware.UndoableLimiter).CheckUndoable(r.Context(), key, cost)
			defer check.Keep()
			if o.applyDecision(w, r, check.Decision, err) {
				o.serveAndRefund(w, r, next, check)
			}
		})
	}, nil
}

// serveAndRefund passes a request to next, and undoes its check if RefundIf selects the response.
func (o *Options) serveAndRefund(w http.ResponseWriter, r *http.Request, next http.Handler, check *edge.UndoableCheck) {
	sent, unsent := 0, http.StatusInternalServerError
	defer func() {
		// A client could otherwise get work for free, by disconnecting just before its end.
		hasDisconnected := errors.Is(r.Context().Err(), context.Canceled)
		if hasDisconnected || !o.RefundIf(cmp.Or(sent, unsent)) {
			return
		}
		if _, err := check.Undo(context.WithoutCancel(r.Context())); err != nil && o.OnError != nil {
			o.OnError(r, err)
		}
	}()
	next.ServeHTTP(recordStatus(w, &sent), r)
	unsent = http.StatusOK
	if errors.Is(r.Context().Err(), context.DeadlineExceeded) {
		unsent = http.StatusServiceUnavailable // That is the status of http.TimeoutHandler.
	}
}

// answerPreflights returns a handler that responds to CORS preflights, and passes all other requests to limited.
func answerPreflights(limited http.HandlerFunc) http.Handler {
	var warning sync.Once
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isPreflight := r.Method == http.MethodOptions && r.Header.Get("Origin") != "" && r.Header.Get("Access-Control-Request-Method") != ""
		if !isPreflight {
			limited(w, r)
			return
		}
		if w.Header().Get("Access-Control-Allow-Origin") == "" {
			warning.Do(func() {
				slog.Warn("edgehttp has answered a CORS preflight without CORS headers: put your CORS handler in front of the limit")
			})
		}
		w.WriteHeader(http.StatusNoContent)
	})
}

// applyDecision calls OnError or OnLimited, and sets the headers for a request's decision. It
// reports whether the request is admitted. If it is not, applyDecision writes the response.
func (o *Options) applyDecision(w http.ResponseWriter, r *http.Request, d edge.Decision, err error) (pass bool) {
	undecided := err != nil || d.Reason.Undecided()
	if undecided {
		d.Limit = 0 // The headers must not suggest that the limit is used up.
	}
	if o.Emit {
		o.setLimitHeaders(w.Header(), d)
	}
	if undecided && o.OnError != nil {
		o.OnError(r, cmp.Or(err, edge.ErrUnavailable))
	}
	if d.Allowed {
		return true
	}
	if undecided {
		o.Unavailable(w, r, d)
		return false
	}
	if o.OnLimited != nil {
		o.OnLimited(r, d)
	}
	o.Limited(w, r, d)
	return false
}

// setLimitHeaders gives a response the headers for d. A response describes one limit only: the one that has refused it, or that has the
// least left. So the headers of an earlier middleware stay if they are tighter, and are otherwise removed.
func (o *Options) setLimitHeaders(h http.Header, d edge.Decision) {
	fields := o.Style.Of(d, o.PolicyName)
	remaining, hasLimit := remainingIn(h)
	isEarlierTighter := len(fields) == 0 || remaining <= d.Remaining
	if hasLimit && d.Allowed && isEarlierTighter {
		return
	}
	if hasLimit { // The keys of h have their canonical spelling.
		maps.DeleteFunc(h, func(name string, _ []string) bool {
			return strings.HasPrefix(strings.TrimPrefix(name, "X-"), "Ratelimit")
		})
	}
	for _, f := range fields {
		h.Set(f.Name, f.Value)
	}
}

// remainingIn returns the remaining units that the headers of any headers.Style state, and false if h has no such headers.
func remainingIn(h http.Header) (int64, bool) {
	text := h.Get("X-Ratelimit-Remaining")
	if _, parameters, ok := strings.CutLast(h.Get("Ratelimit"), ";a="); ok {
		text, _, _ = strings.Cut(parameters, ";")
	}
	if text == "" {
		return 0, false
	}
	remaining, err := strconv.ParseInt(text, 10, 64)
	return remaining, err == nil
}

func writeTooManyRequests(w http.ResponseWriter, _ *http.Request, d edge.Decision) {
	writeRefusal(w, http.StatusTooManyRequests, "Too Many Requests", d)
}

func writeUnavailable(w http.ResponseWriter, _ *http.Request, d edge.Decision) {
	writeRefusal(w, http.StatusServiceUnavailable, "rate limiter unavailable", d)
}

// writeRefusal writes a JSON response. It omits the reason and the retry time if d has none.
func writeRefusal(w http.ResponseWriter, status int, message string, d edge.Decision) {
	body := fmt.Sprintf(`{"error":%q`, message)
	if d.Reason != edge.ReasonNone {
		body += fmt.Sprintf(`,"reason":%q`, d.Reason)
	}
	if ms := headers.RetryAfterMillis(d); ms > 0 {
		body += fmt.Sprintf(`,"retryAfterMs":%d`, ms)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_, _ = fmt.Fprint(w, body, "}") // The write fails only if the client has disconnected.
}
