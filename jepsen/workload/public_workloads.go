package workload

import (
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
)

// parsed returns the policies of a file.
func parsed(text string) []policy.Policy {
	f, err := policy.Parse("workload", []byte(text))
	if err != nil {
		panic(err) // NB: a constant of this package
	}
	return f.Policies
}

// aside is what edges do beside the public clients where these matter.
func aside() EdgeLoad {
	return EdgeLoad{
		Policies:  []string{"aside"},
		Keys:      2,
		Rate:      400,
		Units:     3,
		Checks:    0.05,
		IdleAfter: 500 * time.Millisecond,
		Horizon:   300 * time.Millisecond,
	}
}

func publicNeeds(edit func(*check.Requirements)) check.Requirements {
	return needs(func(n *check.Requirements) {
		n.Admissions, n.Denials, n.Windows, n.Full = 1000, 50, 8, 4
		edit(n)
	})
}

func strict() Workload {
	w := Workload{
		Name: "strict", Description: "strict checks, of one key and of many, and peeks of every strategy, on a few keys at their limits; " +
			"stacks with a part in shadow mode beside them",
		Policies: append(parsed(`version: 2
policies:
  even: { strategy: gcra, limit: 20, period: 1s, burst: 6 }
  bucket: { strategy: tokenBucket, burst: 8, limit: 20, period: 1s }
  fixed: { strategy: fixedWindow, limit: 12, period: 500ms }
  sliding: { strategy: slidingWindow, limit: 20, period: 1s, buckets: 10 }
  log: { strategy: slidingWindowLog, limit: 20, period: 1s }
  trial: { strategy: gcra, limit: 5, period: 1s, shadow: true }
  enforced: { strategy: gcra, limit: 20, period: 1s, burst: 6 }
`), window("aside", 600, 1000)),
		Edge:         aside(),
		Public:       &PublicLoad{Clients: 8, Rate: 20, Keys: 2, IdempotentPolicies: []string{"even", "fixed", "log"}},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied, n.PublicLinear = 800, 100, 800 }),
	}
	w.Public.Shadow, w.Requirements.Shadowed = &ShadowLoad{Trial: "trial", Enforced: "enforced"}, 10
	w.Edge.Strict = []string{"bucket", "sliding"}
	for _, name := range []string{"even", "bucket", "fixed", "sliding", "log"} {
		w.Public.Calls = append(w.Public.Calls,
			PublicCall{history.Check, name, 4}, PublicCall{history.Check, name, 4}, PublicCall{history.CheckMany, name, 2},
			PublicCall{history.Peek, name, 1})
	}
	return w
}

func debits() Workload {
	policies := parsed(`version: 2
policies:
  fleet: { limit: 150, period: 700ms, overdraft: true, counter: fleet }
  part: { limit: 100, period: 700ms, overdraft: true, counter: fleet }
  tokens: { limit: 100, period: 1s, overdraft: true }
`)
	edges := aside()
	edges.Meters, edges.Block, edges.Debits, edges.Tokens = []string{"fleet", "tokens"}, 12, 40, 5 // Only fleet can lease the shared count.
	return Workload{
		Name: "debits", Description: "clients and edges, which lease blocks, debit tokens from budgets that run dry in every window; " +
			"two policies share a leased one, and an operator deletes one of them and recreates it",
		Policies: append(policies, window("aside", 600, 1000)),
		Edge:     edges,
		Public: &PublicLoad{Clients: 8, Rate: 20, Keys: 2, IdempotentPolicies: []string{"fleet"}, Calls: []PublicCall{
			{history.Debit, "fleet", 30}, {history.Debit, "part", 30}, {history.Debit, "tokens", 15},
		}},
		Admin:        &AdminLoad{Every: 250 * time.Millisecond, Policies: policies[1:2], Churn: true}, // part: they are sorted
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied, n.Changes = 800, 50, 20 }),
	}
}

func slots() Workload {
	return Workload{
		Name: "slots", Description: "holders take, keep, release and abandon slots: of a fixed concurrency limit, of one that adapts, " +
			"and of one with a rate beside it; others queue for permits",
		Policies: append(parsed(`version: 2
policies:
  narrow: { concurrency: { limit: 3 } }
  adaptive: { concurrency: { limit: 9, adaptive: { min: 2, initial: 5 } } }
  both: { strategy: gcra, limit: 10, period: 1s, burst: 2, concurrency: { limit: 4 } }
  lock: { concurrency: { limit: 1 } }
  few: { concurrency: { limit: 2 } }
`), window("aside", 600, 1000)),
		Edge: aside(),
		Public: &PublicLoad{
			Holders:            20,
			Keys:               2,
			SlotPolicies:       []string{"narrow", "adaptive", "both"},
			IdempotentPolicies: []string{"narrow", "both"},
			Waiters:            8,
			Queues:             []string{"lock", "few"},
		},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied, n.Slots = 500, 50, 40 }),
	}
}

func shares() Workload {
	return Workload{
		Name: "shares", Description: "tenants check for more than there is of budgets that they share; " +
			"one of them wants all before the others come, and edges lease for them and return much",
		Policies: append(parsed(`version: 2
policies:
  tenants: { limit: 80, period: 1s, fairShare: true }
  weighted: { limit: 60, period: 700ms, fairShare: true, patterns: { ka00: { weight: 3 }, "k*": { weight: 0.5 } } }
  short: { limit: 60, period: 500ms, fairShare: true }
  leased: { limit: 600, period: 1s, fairShare: true }
  late: { limit: 300, period: 4s, fairShare: true }
`), window("aside", 600, 1000)),
		Edge: EdgeLoad{
			Policies:  []string{"leased", "aside"},
			Keys:      3,
			Rate:      600,
			Units:     3,
			Checks:    0.05,
			On:        200 * time.Millisecond,
			Off:       200 * time.Millisecond,
			IdleAfter: 60 * time.Millisecond,
			Horizon:   150 * time.Millisecond,
		},
		Public: &PublicLoad{Clients: 10, Rate: 25, Keys: 4, Hog: "late", IdempotentPolicies: []string{"weighted"}, Calls: []PublicCall{
			{history.Check, "tenants", 2}, {history.Check, "tenants", 2}, {history.CheckMany, "tenants", 1}, {history.Check, "weighted", 3},
			{history.Check, "short", 3}, {history.Check, "leased", 8},
		}},
		Requirements: publicNeeds(func(n *check.Requirements) { n.Public, n.PublicDenied = 800, 50 }),
	}
}

func mixed() Workload {
	return Workload{
		Name: "mixed", Description: "edges, strict checks, nodes with leases of their own and reservations spend from the same budgets, " +
			"with and without windows; debits and slots beside them",
		Policies: parsed(`version: 2
policies:
  shared: { strategy: fixedWindow, limit: 500, period: 1s }
  fleet: { strategy: fixedWindow, limit: 200, period: 800ms, leasing: { batch: 10 }, fleetLeases: true, failOpen: false }
  leased: { strategy: fixedWindow, limit: 200, period: 1s, leasing: { batch: 8 } }
  paced: { strategy: gcra, limit: 40, period: 1s, burst: 20 }
  refill: { strategy: gcra, limit: 250, period: 1s, burst: 400 }
  meter: { limit: 150, period: 1s, overdraft: true }
  part: { limit: 100, period: 1s, overdraft: true, counter: meter }
  narrow: { concurrency: { limit: 3 } }
`),
		Edge: EdgeLoad{
			Policies:  []string{"shared", "fleet", "leased", "refill"},
			Keys:      2,
			Rate:      800,
			Units:     3,
			Checks:    0.05,
			On:        300 * time.Millisecond,
			Off:       300 * time.Millisecond,
			IdleAfter: 80 * time.Millisecond,
			Horizon:   150 * time.Millisecond,
		},
		Public: &PublicLoad{
			Clients: 8, Rate: 30, Keys: 2, Holders: 6, SlotPolicies: []string{"narrow"}, IdempotentPolicies: []string{"shared", "meter"},
			Reserved: []string{"refill"},
			Calls: []PublicCall{
				{history.Check, "shared", 25}, {history.Check, "shared", 25}, {history.CheckMany, "shared", 10},
				{history.Peek, "shared", 1},
				{history.Reserve, "fleet", 40}, {history.Check, "fleet", 12}, {history.Check, "fleet", 12}, {history.Check, "leased", 12},
				{history.Check, "leased", 12},
				{history.Check, "paced", 4}, {history.Debit, "meter", 40}, {history.Debit, "part", 20},
				{history.Check, "refill", 12},
			},
		},
		Requirements: publicNeeds(func(n *check.Requirements) {
			n.Public, n.PublicDenied, n.Slots, n.Shared, n.Local, n.Pending, n.Reservations = 800, 50, 10, 10, 100, 500, 20
		}),
	}
}
