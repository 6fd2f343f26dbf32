package workload

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A visitor is a key that is used for visitTime and never again, so that every cut meets new users. Each site has
// these visitors at all times, for each element of PublicLoad.Visits. The policies must admit about 10 units a second,
// and their fallbacks 8 units at once.
const (
	visitTime = 4 * time.Second
	// A light visitor uses one site, and sends requests with a cost of 1 every lightPause. All of them together fit the fallback.
	lightVisitors = 4
	// The greedy visitor has the same key at all sites, and wants more than both the limit and the fallback. Its
	// requests are too few for an escrow, and too large for a home.
	greedyPause = 250 * time.Millisecond
	greedyCost  = 3
)

// A VisitLoad is one kind of request that visitors send.
type VisitLoad struct {
	Kind   history.VisitKind `json:"kind"`
	Policy string            `json:"policy"`
}

// A visitClient sends the requests of visitors to the program's own cluster.
type visitClient struct {
	*program
	sdk       *edge.Edge
	endpoints []publicEndpoint
}

// serveVisitors sends and records the requests of all visitors of the program's site, until ctx ends.
func (r *program) serveVisitors(ctx context.Context, endpoints []publicEndpoint) error {
	sdk, err := r.openEdgeWithoutLeases(ctx)
	if err != nil {
		return err
	}
	defer sdk.Close()
	c := &visitClient{r, sdk, endpoints}
	var work sync.WaitGroup
	for i, load := range r.Public.Visits {
		for lane := range 1 + lightVisitors {
			work.Go(func() { c.serveLane(ctx, load, lane, rand.New(rand.NewPCG(r.Seed, uint64(8000+100*i+lane)))) })
		}
	}
	work.Wait()
	return nil
}

// serveLane sends the requests of one visitor after the other. Lane 0 has the greedy visitors.
func (c *visitClient) serveLane(ctx context.Context, load VisitLoad, lane int, random *rand.Rand) {
	name, pause := fmt.Sprintf("light-%s-%d", c.Client, lane), lightPause
	if lane == 0 {
		name, pause = "greedy", greedyPause
	}
	offset := visitTime * time.Duration(lane) / lightVisitors
	for wait(ctx, time.Duration(random.Int64N(int64(pause)))); ctx.Err() == nil; wait(ctx, pause) {
		v := history.Visit{Kind: load.Kind, Policy: load.Policy, Estimate: 1, Cost: 1, ViaSDK: random.IntN(2) == 0, Sent: history.Now()}
		v.Key = fmt.Sprintf("%s-%d", name, (time.Duration(v.Sent)+offset)/visitTime) // All programs of a run read the same clock.
		if lane == 0 {
			v.Estimate, v.Cost = greedyCost, greedyCost
		}
		if lane == 0 && v.Kind == history.VisitReserve {
			v.Cost = 1 + random.Int64N(greedyCost)
		}
		var err error
		if v.ViaSDK {
			err = c.sendThroughSDK(&v)
		} else {
			err = c.endpoints[random.IntN(len(c.endpoints))].sendVisit(&v)
		}
		if err != nil {
			v.Error = err.Error()
		}
		v.Ended = history.Now()
		c.record.Visit(v)
	}
}

// sendThroughSDK sends the request of v, stores its decision in v, and settles it if it is an allowed reservation.
func (c *visitClient) sendThroughSDK(v *history.Visit) (err error) {
	// NB: A request that has begun is finished when the program ends.
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	var d edge.Decision
	switch v.Kind {
	case history.VisitCheck:
		d, err = c.sdk.Limiter(v.Policy).Check(ctx, v.Key, v.Cost)
	case history.VisitDebit:
		d, err = c.sdk.Meter(v.Policy).Check(ctx, v.Key, v.Cost)
	case history.VisitReserve:
		var r *edge.Reservation
		r, err = c.sdk.Limiter(v.Policy).Reserve(ctx, v.Key, v.Estimate, edge.ReserveOptions{TTL: visitTime})
		d = r.Parts[0]
		if err == nil && d.Allowed {
			err = r.Settle(ctx, v.Cost)
		}
	}
	v.Decision = strategy.Decision{
		Allowed: d.Allowed, Reason: d.Reason, ResetAt: d.ResetAt.UnixMilli(), Fallback: d.Fallback,
	}
	return err
}

// sendVisit is like visitClient.sendThroughSDK, for the gRPC services of one node.
func (d *publicEndpoint) sendVisit(v *history.Visit) error {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	switch v.Kind {
	case history.VisitCheck:
		res, err := d.limiter.Check(ctx, &throttlekitv1.CheckRequest{Policy: v.Policy, Key: v.Key, Cost: v.Cost})
		v.Decision = wire.DecisionFromProto(res.GetDecision())
		return err
	case history.VisitDebit:
		res, err := d.limiter.Debit(ctx, &throttlekitv1.DebitRequest{Policy: v.Policy, Key: v.Key, Tokens: v.Cost})
		v.Decision = wire.DecisionFromProto(res.GetDecision())
		return err
	}
	res, err := d.charges.Charge(ctx, &tkcoordv1.ChargeRequest{
		Parts:       []*tkcoordv1.ChargePart{{Policy: v.Policy, Key: v.Key, Cost: v.Estimate, Estimate: true}},
		Reservation: &tkcoordv1.ReservationTerms{TtlMs: visitTime.Milliseconds()},
	})
	v.Decision = wire.DecisionFromProto(res.GetDecision())
	if err == nil && v.Decision.Allowed {
		_, err = d.charges.Settle(ctx, &tkcoordv1.SettleRequest{Id: res.ReservationId, Costs: []int64{v.Cost}})
	}
	return err
}
