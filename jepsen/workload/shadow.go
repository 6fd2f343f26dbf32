package workload

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// ShadowLoad configures a client that checks stacks whose first part is in shadow mode.
type ShadowLoad struct {
	// Trial is a policy in shadow mode, and Enforced is an ordinary policy. Both must have strategies without
	// fixed windows, because the oracle's ledgers know no stacks.
	Trial    string `json:"trial"`
	Enforced string `json:"enforced"`
}

// shadowPause is the pause before each stack.
const shadowPause = 20 * time.Millisecond

// checkShadowStacks checks one stack after the other, at any node, until ctx ends. The second part of every fourth
// stack is in shadow mode too.
func (r *program) checkShadowStacks(ctx context.Context, endpoints []publicEndpoint, random *rand.Rand) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(shadowPause):
		}
		load := r.Public.Shadow
		s := history.ShadowStack{Policy: load.Enforced, Key: keyName(random.IntN(r.Public.Keys)), Cost: 1 + random.Int64N(3)}
		if random.IntN(4) == 0 {
			s.Policy, s.AllInShadow = load.Trial, true
		}
		req := &throttlekitv1.CheckRequest{
			Policy: load.Trial, Key: s.Key, Cost: s.Cost, Also: []*throttlekitv1.Part{{Policy: s.Policy, Key: s.Key, Cost: s.Cost}},
		}
		s.Sent = r.record.Now()
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		res, err := endpoints[random.IntN(len(endpoints))].limiter.Check(attempt, req)
		cancel()
		if err != nil {
			continue
		}
		s.Received, s.Decision = r.record.Now(), wire.DecisionFromProto(res.Decision)
		for _, part := range res.Parts {
			s.Parts = append(s.Parts, wire.DecisionFromProto(part))
		}
		r.record.Stack(s)
	}
}
