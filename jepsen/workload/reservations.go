package workload

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// The bounds of a Reserver's reservations.
const (
	maxEstimate    = 20
	reservationTTL = 300 * time.Millisecond
)

// A Reserver makes one reservation after the other, at any node, and records them. No real cost exceeds its
// estimate. It settles most reservations twice, some of them late, and leaves some to expire.
type Reserver struct {
	Record *history.Writer
	Random *rand.Rand
	Nodes  []tkcoordv1.ChargesClient
	// Policies must have strategies without fixed windows, because the oracle's ledgers know no
	// reservations.
	Policies, Keys []string
}

// Run makes reservations, with the given pause before each, until ctx ends.
func (r *Reserver) Run(ctx context.Context, pause time.Duration) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
			r.reserve(ctx)
		}
	}
}

func (r *Reserver) anyNode() tkcoordv1.ChargesClient {
	return r.Nodes[r.Random.IntN(len(r.Nodes))]
}

func (r *Reserver) reserve(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	record := history.Reservation{
		Policy: r.Policies[r.Random.IntN(len(r.Policies))], Key: r.Keys[r.Random.IntN(len(r.Keys))],
		Estimate: 1 + r.Random.Int64N(maxEstimate), Sent: r.Record.Now(),
	}
	res, err := r.anyNode().Charge(ctx, &tkcoordv1.ChargeRequest{
		Parts:       []*tkcoordv1.ChargePart{{Policy: record.Policy, Key: record.Key, Cost: record.Estimate, Estimate: true}},
		Reservation: &tkcoordv1.ReservationTerms{TtlMs: reservationTTL.Milliseconds()},
	})
	if err != nil || !res.GetDecision().GetAllowed() {
		return
	}
	record.Received, record.Cost = r.Record.Now(), r.Random.Int64N(record.Estimate+1)
	attempts := 2
	switch r.Random.IntN(16) {
	case 0, 1:
		attempts = 0
	case 2:
		time.Sleep(reservationTTL)
	}
	for range attempts {
		s, err := r.anyNode().Settle(ctx, &tkcoordv1.SettleRequest{Id: res.ReservationId, Costs: []int64{record.Cost}})
		if err == nil {
			record.Settlements = append(record.Settlements, history.Settlement{Repeated: s.Repeated, Late: s.Late, Charged: s.Costs[0]})
		}
	}
	r.Record.Reserve(record)
}
