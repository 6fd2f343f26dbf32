package workload

import (
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// InRegion returns the workload as a region has it. The root's policies come by themselves, and direct
// clients use one that is the region's own.
func (w Workload) InRegion() Workload {
	w.Direct.Policy = "own"
	w.Policies, w.Regions, w.Resource = []policy.Policy{window(w.Direct.Policy, cellLimit, 1000)}, nil, false
	return w
}

func regions() Workload {
	return Workload{
		Name:        "regions",
		Description: "a root and two regions spend from the same budgets: leases, checks, debits, tenants and a token bucket",
		Regions:     []string{"us", "eu"},
		// Credits of ample are left when its windows end. A window of long outlasts the restore of a region.
		Policies: parsed(`version: 2
policies:
  ample: { strategy: fixedWindow, limit: 5000, period: 1s }
  long: { strategy: fixedWindow, limit: 1500, period: 12s }
  closed: { strategy: fixedWindow, limit: 120, period: 1s, leasing: { batch: 4 }, fleetLeases: true, failOpen: false }
  tenants: { limit: 300, period: 1s, fairShare: true, patterns: { ka00: { weight: 3 } } }
  refill: { strategy: tokenBucket, burst: 500, limit: 250, period: 1s }
  tokens: { limit: 250, period: 1s, overdraft: true }
`),
		Edge: EdgeLoad{
			Policies: []string{"ample", "long", "closed", "tenants", "refill"}, Keys: 2, Rate: 600, Units: 1, Checks: 0.02,
			On: 900 * time.Millisecond, Off: 400 * time.Millisecond, IdleAfter: 150 * time.Millisecond, Horizon: 500 * time.Millisecond,
			Meters: []string{"tokens"}, Block: 12, Debits: 20, Tokens: 5,
		},
		Public: &PublicLoad{Clients: 6, Rate: 12, Keys: 2, IdempotentPolicies: []string{"tokens"}, Calls: []PublicCall{
			{history.Check, "closed", 4}, {history.Check, "tenants", 4}, {history.Debit, "tokens", 20},
			{history.Reserve, "closed", 4},
		}},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied, n.Local, n.Regional = 500, 20, 100, 20 }),
	}
}

func regionsConcurrency() Workload {
	edges := aside()
	edges.Concurrency = []ConcurrencyLoad{
		{Policy: "pool", Callers: 6, MaxDuration: 500 * time.Millisecond},
		{Policy: "estimated", Callers: 6, MaxDuration: 200 * time.Millisecond},
		{Policy: "probed", Callers: 6, MaxDuration: 200 * time.Millisecond},
	}
	edges.Concurrency = append(edges.Concurrency, ConcurrencyLoad{
		Policy:      "lock",
		Callers:     1,
		MaxDuration: 200 * time.Millisecond,
		Counts:      true,
		Permits:     true,
	})
	return Workload{
		Name: "regions-concurrency",
		Description: "edges of a root and two regions have shares of the same concurrency limits; strict checks, peeks, " +
			"slots and permits are forwarded to the root",
		Regions: []string{"us", "eu"},
		Policies: append(parsed(`version: 2
policies:
  pool: { concurrency: { limit: 24, heartbeat: 400ms } }
  estimated: { concurrency: { limit: 20, adaptive: { min: 15, algorithm: gradient2, by: median, tolerance: 20 }, heartbeat: 400ms } }
  probed: { concurrency: { limit: 20, adaptive: { min: 15, algorithm: probing, tolerance: 20 }, heartbeat: 400ms } }
  narrow: { concurrency: { limit: 3 } }
  lock: { concurrency: { limit: 1, heartbeat: 400ms } }
  few: { concurrency: { limit: 2 } }
  even: { strategy: gcra, limit: 20, period: 1s, burst: 6 }
  fixed: { strategy: fixedWindow, limit: 12, period: 500ms }
`),
			// The root's own edges can use up this budget, so a region may get none of it even without
			// faults. The checker of a region's service therefore skips windows of more than a second.
			window("aside", 990, 1100)),
		Edge: edges, Resource: true,
		Public: &PublicLoad{
			Clients: 3, Rate: 12, Keys: 2, IdempotentPolicies: []string{"even", "narrow"},
			Holders: 3, SlotPolicies: []string{"pool", "narrow"},
			Waiters: 2, Queues: []string{"few"},
			Calls: []PublicCall{
				{history.Check, "even", 4}, {history.Peek, "even", 1}, {history.CheckMany, "fixed", 2}, {history.Check, "aside", 8},
			},
		},
		Requirements: publicNeeds(func(n *check.Requirements) {
			n.Public, n.PublicDenied, n.Slots, n.Writes, n.Regional = 400, 20, 200, 5, 5
		}),
	}
}

func homes() Workload {
	return Workload{
		Name: "homes",
		Description: "ordinary users have their homes in two regions: most stay within half of their limits, some need more, " +
			"some also call the root, and half of them move if their region is down",
		Regions: []string{"us", "eu"},
		Policies: append(parsed(`version: 2
policies:
  fixed: { strategy: fixedWindow, limit: 20, period: 2s, failOpen: false }
  even: { strategy: gcra, limit: 10, period: 1s, burst: 24, failOpen: false }
`), window("aside", 990, 1100)),
		Edge:         aside(),
		Public:       &PublicLoad{UserPolicies: []string{"fixed", "even"}},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied, n.AtHome, n.Served = 1000, 20, 1000, 0.95 }),
	}
}

func fallbacks() Workload {
	return Workload{
		Name: "fallbacks",
		Description: "new users check, debit and reserve at a root and in two regions, which serve them from fallbacks during cuts; " +
			"some users want more than the fallbacks admit",
		Regions: []string{"us", "eu"},
		Policies: append(parsed(`version: 2
policies:
  pages: { limit: 20, period: 2s, failOpen: false, fallback: { limit: 8, period: 2s } }
  tokens: { limit: 20, period: 2s, overdraft: true, failOpen: false, fallback: { limit: 8, period: 1h } }
  jobs: { limit: 20, period: 2s, failOpen: false, fallback: { strategy: gcra, limit: 8, period: 4s } }
`), window("aside", 990, 1100)),
		Edge: aside(),
		Public: &PublicLoad{
			Visits: []VisitLoad{{history.VisitCheck, "pages"}, {history.VisitDebit, "tokens"}, {history.VisitReserve, "jobs"}},
		},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Fallbacks, n.Served = 3, 0.95 }),
	}
}
