package edgehttp

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/middleware"
)

// ReserveOptions configures [Reserve]. Start from [DefaultReserveOptions].
type ReserveOptions struct {
	// Options.Cost returns the estimate of a request. With an Estimator it returns a prediction,
	// and may be nil.
	Options
	// Reservation has the TTL, and the Estimator if the SDK is to choose the estimates.
	Reservation edge.ReserveOptions
	// Also returns further parts of a request, such as the budget of its team, or a final part under a
	// limit on requests. cost is the result of Options.Cost. Also may be nil.
	Also func(r *http.Request, cost int64) []edge.Part
}

// DefaultReserveOptions returns ReserveOptions with the values of [DefaultOptions], but without Cost. The
// caller must set Cost, Reservation.Estimator or both.
func DefaultReserveOptions() ReserveOptions {
	o := ReserveOptions{Options: DefaultOptions()}
	o.Cost = nil
	return o
}

// Reserve returns middleware for requests whose cost is known only when they have ended. It reserves the
// estimate under l, and handles denials and errors as [New] does.
//
// The handler passes its request's context and the real cost to [edge.ReportCost]. When the handler returns
// or panics, the middleware settles with the latest reported cost, even if the client has disconnected. A
// request whose handler reports nothing is charged its estimate. The response is complete only after the
// settlement, whose errors are passed to Options.OnError.
func Reserve(l *edge.Limiter, o ReserveOptions) (func(http.Handler) http.Handler, error) {
	if o.Cost == nil && o.Reservation.Estimator != nil {
		o.Cost = func(*http.Request) int64 { return 0 }
	}
	if err := errors.Join(o.Validate(), o.Reservation.Validate()); err != nil {
		return nil, fmt.Errorf("reserve for requests: %w", err)
	}
	if o.RefundIf != nil {
		return nil, fmt.Errorf("reserve for requests: %w", middleware.ErrRefundIf)
	}
	o.PolicyName = cmp.Or(o.PolicyName, l.Policy())
	return func(next http.Handler) http.Handler {
		return answerPreflights(func(w http.ResponseWriter, r *http.Request) {
			parts := []edge.Part{{Limiter: l, Key: o.Key(r), Cost: o.Cost(r)}}
			if o.Plan != nil {
				parts[0].Plan = o.Plan(r)
			}
			if o.Also != nil {
				parts = append(parts, o.Also(r, parts[0].Cost)...)
			}
			if middleware.PartLacksKey(parts) {
				o.applyDecision(w, r, edge.Decision{}, middleware.ErrEmptyKey)
				return
			}
			reservation, err := edge.ReserveAll(r.Context(), o.Reservation, parts...)
			defer func() {
				if err := reservation.Settle(r.Context()); err != nil && o.OnError != nil {
					o.OnError(r, err)
				}
			}()
			binding := o.Options
			if reservation.Binding > 0 {
				binding.PolicyName = parts[reservation.Binding].Limiter.Policy()
			}
			if binding.applyDecision(w, r, reservation.Decision, err) {
				next.ServeHTTP(w, r.WithContext(edge.WithReservation(r.Context(), reservation)))
			}
		})
	}, nil
}
