package overload

import (
	"context"
	"errors"
	"strconv"
	"sync"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A flood is one way of overloading the cluster.
type flood struct {
	name, description string
	// times is the rate of an open-loop flood, as a multiple of the capacity. If it is 0, batchCallers
	// closed-loop callers send CheckMany.
	times float64
	// sdk is true if the checks go through the SDK instead of unary calls.
	sdk bool
}

var floods = []flood{
	{name: "3x", description: "Check at three times the capacity", times: 3},
	{name: "10x", description: "Check at ten times the capacity", times: 10},
	{name: "batches", description: "1,000 concurrent calls of CheckMany with 4,096 keys"},
	{name: "sdk", description: "strict checks of the SDK at ten times the capacity for Check", times: 10, sdk: true},
}

// Floods returns the names of the floods, in the order in which they run.
func Floods() []string {
	var names []string
	for _, f := range floods {
		names = append(names, f.name)
	}
	return names
}

const (
	floodConnections = 3 * nodeCount
	floodEdges       = 4
	floodKeys        = 10_000
	batchCallers     = 1000
	batchKeys        = 4096
)

// A checkFunc sends one strict check. n is the number of the call, and selects the connection.
type checkFunc func(ctx context.Context, n int, policy, key string) outcome

// open returns the function with which the flooder sends single checks, and one that releases it.
func (f flood) open(ctx context.Context, r *run) (_ checkFunc, release func(), _ error) {
	if !f.sdk {
		return r.flooder.check, func() {}, nil
	}
	var all edges
	for range floodEdges {
		e, err := r.cluster.openEdge(ctx, flooderName)
		if err != nil {
			all.abandon()
			return nil, nil, err
		}
		all = append(all, e)
	}
	return all.check, all.abandon, nil
}

// send sends the flood, and returns when all of its calls have ended.
func (f flood) send(ctx context.Context, r *run, check checkFunc) *tally {
	if f.times == 0 {
		return closedLoop(ctx, batchCallers, r.Duration, r.flooder.checkMany)
	}
	return openLoop(ctx, f.times*r.capacity, r.Duration, spreadOverKeys(check))
}

// spreadOverKeys returns calls that check the keys of floodPolicy in turn.
func spreadOverKeys(check checkFunc) callFunc {
	return func(ctx context.Context, n int) outcome { return check(ctx, n, floodPolicy, strconv.Itoa(n%floodKeys)) }
}

// checkOnce sends one check with the deadline that all calls have.
func checkOnce(ctx context.Context, check checkFunc, n int, policy, key string) outcome {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return check(ctx, n, policy, key)
}

// A client is the connections of a caller that uses throttlekit.v1. It ignores retry hints.
type client []throttlekitv1.RateLimiterClient

func (c client) check(ctx context.Context, n int, policy, key string) outcome {
	res, err := c[n%len(c)].Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
	return outcomeOf(res.GetDecision(), err)
}

// batchRequest returns the request of all CheckMany calls.
var batchRequest = sync.OnceValue(func() *throttlekitv1.CheckManyRequest {
	req := &throttlekitv1.CheckManyRequest{Policy: floodPolicy}
	for i := range batchKeys {
		req.Keys = append(req.Keys, strconv.FormatInt(int64(i), 36))
	}
	return req
})

func (c client) checkMany(ctx context.Context, n int) outcome {
	res, err := c[n%len(c)].CheckMany(ctx, batchRequest())
	if len(res.GetDecisions()) != batchKeys {
		return outcomeOf(nil, err)
	}
	return outcomeOf(res.Decisions[0], nil)
}

// outcomeOf classifies the response to a unary check.
func outcomeOf(d *throttlekitv1.Decision, err error) outcome {
	switch {
	case err == nil && d.GetResetAt() == 0: // Only the fail mode leaves this field empty.
		return undecided
	case err == nil && d.Allowed:
		return allowed
	case err == nil:
		return denied
	case reason.Of(err) == reason.Overloaded && reason.RetryDelay(err) > 0:
		return shed
	case reason.Of(err) == reason.Overloaded:
		return shedWithoutHint
	case status.Code(err) == codes.DeadlineExceeded:
		return timedOut
	default:
		return outcome("failed with " + status.Code(err).String() + " " + reason.Of(err))
	}
}

// edges are the processes of a caller that uses the SDK.
type edges []*edge.Edge

func (all edges) check(ctx context.Context, n int, policy, key string) outcome {
	d, err := all[n%len(all)].Limiter(policy).Check(ctx, key, 1)
	switch {
	case d.Allowed:
		return allowed
	case err == nil:
		return denied
	case errors.Is(err, edge.ErrOverloaded):
		return shed
	case errors.Is(err, context.DeadlineExceeded):
		return timedOut
	default:
		return undecided
	}
}

func (all edges) abandon() {
	for _, e := range all {
		e.Abandon()
	}
}
