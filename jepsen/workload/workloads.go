package workload

import (
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/policy"
)

// A Workload defines the client programs of a run, and the requirements that the run must meet.
type Workload struct {
	Name        string
	Description string
	Policies    []policy.Policy
	Regions     []string // each has the same programs as the root
	Edge        EdgeLoad
	Public      *PublicLoad // nil for none
	Admin       *AdminLoad  // nil for none
	Resource    bool        // there is a process that checks fencing tokens
	Shops       int         // the number of programs that are a Shop
	// Direct clients run with every workload, beside the edges and under a policy
	// of their own.
	Direct       DirectLoad
	Requirements check.Requirements
	// BlackBox, if it is not nil, takes the place of Edge, Public, Admin, Resource and Direct.
	BlackBox *BlackBox
}

// CellPolicy is that of the direct clients: porcupine checks its budgets.
const CellPolicy = "cell"

// usersPolicy is the policy of the slow keys that the edges of every workload serve.
const usersPolicy = "users"

// fixedBatch is the size of the leases of every second edge. The other edges forecast their demand.
const fixedBatch = 24

// Workloads lists the workloads that are judged with the Raft log; see also InvoiceWorkloads and BlackBoxWorkloads.
func Workloads() []Workload {
	return withCommonLoads(
		hot(), zipf(), boundaries(), returns(), long(), limits(), churn(), strict(), debits(), slots(),
		withReservedPermits(concurrencyLimits()), shares(), withReservedPermits(mixed()), regions(), regionsConcurrency(),
		homes(), fallbacks(),
	)
}

// withCommonLoads adds the direct clients and the slow keys to each workload.
func withCommonLoads(all ...Workload) []Workload {
	for i := range all {
		w := &all[i]
		w.Policies = append(w.Policies, window(CellPolicy, cellLimit, 1000), window(usersPolicy, userLimit, userWindow))
		w.Edge.Users = usersPolicy
		w.Direct = DirectLoad{Clients: 4, Policy: CellPolicy, Keys: 3, Limit: cellLimit, Rate: 12, Repeats: 0.25}
	}
	return all
}

const cellLimit = 40

// Specs returns the programs of a run with so many edges: e1 and so on, then the
// direct clients, then those of the public contract and the operator if there are
// any. common holds what all have; its Client begins their names. The loads of a black-box workload
// have only their roles.
func (w Workload) Specs(edges int, common Spec) []Spec {
	var all []Spec
	add := func(edit func(*Spec)) {
		s := common
		s.Client = fmt.Sprintf("%se%d", common.Client, len(all)+1)
		s.Identity, s.Seed = s.Client, common.Seed*100+uint64(len(all))
		edit(&s)
		all = append(all, s)
	}
	if w.BlackBox != nil {
		for _, role := range blackBoxRoles(edges) {
			add(func(s *Spec) { s.BlackBox = &BlackBoxLoad{Role: role} })
		}
		return all
	}
	for i := range edges {
		load := w.Edge
		if i%2 == 1 {
			load.Batch = fixedBatch
		}
		add(func(s *Spec) { s.Edge = &load })
	}
	add(func(s *Spec) { s.Direct = &w.Direct })
	if w.Public != nil {
		add(func(s *Spec) { s.Public = w.Public })
	}
	if w.Admin != nil {
		add(func(s *Spec) { s.Admin = w.Admin })
	}
	if w.Resource {
		add(func(s *Spec) { s.Resource = true })
	}
	for range w.Shops {
		add(func(s *Spec) { s.Shop = true })
	}
	return all
}

// Find returns the workload of a name.
func Find(name string) (Workload, error) {
	all := slices.Concat(Workloads(), InvoiceWorkloads(), BlackBoxWorkloads())
	i := slices.IndexFunc(all, func(w Workload) bool { return w.Name == name })
	if i < 0 {
		return Workload{}, fmt.Errorf("workload %q is not known, see tkjepsen list", name)
	}
	return all[i], nil
}

func window(name string, limit escrow.Credits, period escrow.Millis) policy.Policy {
	return policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Limit: limit,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: period},
	}
}

// needs raises the default needs.
func needs(edit func(*check.Requirements)) check.Requirements {
	n := check.DefaultRequirements()
	n.Repeats = 5
	edit(&n)
	return n
}

func hot() Workload {
	return Workload{
		Name: "hot", Description: "every edge spends from the same three budgets as fast as it can, far beyond their limits",
		Policies: []policy.Policy{window("hot", 2000, 1000)},
		Edge: EdgeLoad{
			Policies:  []string{"hot"},
			Keys:      3,
			Rate:      3000,
			Units:     3,
			Checks:    0.05,
			IdleAfter: 500 * time.Millisecond,
			Horizon:   300 * time.Millisecond,
		},
		Requirements: needs(func(n *check.Requirements) {
			n.Admissions, n.Denials, n.Windows, n.Full, n.Recalls = 10_000, 1000, 20, 10, 10
		}),
	}
}

func zipf() Workload {
	return Workload{
		Name: "zipf", Description: "many budgets, a few of them hot: some run dry, most are touched now and then",
		Policies: []policy.Policy{window("zipf", 600, 1000)},
		Edge: EdgeLoad{
			Policies:  []string{"zipf"},
			Keys:      300,
			Zipf:      1.2,
			Rate:      1500,
			Units:     2,
			Checks:    0.1,
			IdleAfter: 500 * time.Millisecond,
			Horizon:   500 * time.Millisecond,
		},
		Requirements: needs(func(n *check.Requirements) { n.Admissions, n.Denials, n.Windows, n.Full = 5000, 100, 200, 5 }),
	}
}

func boundaries() Workload {
	return Workload{
		Name: "boundaries", Description: "windows of 200 ms: most of what can go wrong happens where one ends and the next begins",
		// Only ample has leased credits when a window ends, because those of short are recalled.
		// The leases of sliding expire and are renewed under the same faults of clocks and networks.
		Policies: append(parsed(`version: 2
policies:
  sliding: { strategy: slidingWindowLog, limit: 1000, period: 1s }
`), window("short", 160, 200), window("ample", 2000, 200)),
		Edge: EdgeLoad{
			Policies:  []string{"short", "ample", "sliding"},
			Keys:      3,
			Rate:      3300,
			Units:     1,
			Checks:    0.1,
			IdleAfter: 200 * time.Millisecond,
			Horizon:   100 * time.Millisecond,
		},
		Requirements: needs(func(n *check.Requirements) {
			n.Admissions, n.Denials, n.Windows, n.Full, n.Pending = 5000, 100, 100, 20, 2000
		}),
	}
}

func returns() Workload {
	return Workload{
		Name: "returns", Description: "edges work in turns and give back what they did not spend, " +
			"within windows long enough for others to spend it",
		Policies: []policy.Policy{window("bursts", 4000, 3000)},
		Edge: EdgeLoad{
			Policies: []string{"bursts"}, Keys: 4, Rate: 2000, Units: 5, Checks: 0.1, On: 250 * time.Millisecond,
			Off:       350 * time.Millisecond,
			IdleAfter: 60 * time.Millisecond, Horizon: 400 * time.Millisecond,
		},
		Requirements: needs(func(n *check.Requirements) {
			n.Admissions, n.Denials, n.Windows, n.Full, n.Recalls = 5000, 100, 8, 4, 4
		}),
	}
}

func long() Workload {
	return Workload{
		Name: "long", Description: "windows that last for longer than an outage, beside short ones: what is granted twice within one shows",
		Policies: []policy.Policy{window("long", 1500, 6000), window("brief", 600, 500)},
		Edge: EdgeLoad{
			Policies:  []string{"long", "brief"},
			Keys:      3,
			Rate:      2000,
			Units:     3,
			Checks:    0.05,
			IdleAfter: 500 * time.Millisecond,
			Horizon:   300 * time.Millisecond,
		},
		Requirements: needs(func(n *check.Requirements) { n.Admissions, n.Denials, n.Windows, n.Full = 10_000, 1000, 20, 10 }),
	}
}

func limits() Workload {
	base := []policy.Policy{window("moving", 1500, 1500)}
	return Workload{
		Name: "limits", Description: "an operator raises and lowers limits, and blocks, tops up, resets and refunds keys, " +
			"in the middle of windows that are being spent",
		Policies: base,
		Edge: EdgeLoad{
			Policies:  []string{"moving"},
			Keys:      3,
			Rate:      2500,
			Units:     3,
			Checks:    0.05,
			IdleAfter: 300 * time.Millisecond,
			Horizon:   300 * time.Millisecond,
		},
		Admin: &AdminLoad{Every: 300 * time.Millisecond, Policies: base, Keys: 2},
		Requirements: needs(func(n *check.Requirements) {
			n.Admissions, n.Denials, n.Windows, n.Full, n.Changes, n.KeyChanges = 8000, 500, 10, 5, 15, 20
		}),
	}
}

func churn() Workload {
	base := []policy.Policy{window("one", 400, 500), window("two", 800, 1000), window("three", 600, 250)}
	return Workload{
		Name: "churn", Description: "policies are deleted, recreated and given other windows while edges spend under them",
		Policies: base,
		Edge: EdgeLoad{
			Policies:  []string{"one", "two", "three"},
			Keys:      3,
			Rate:      2000,
			Units:     2,
			Checks:    0.1,
			IdleAfter: 300 * time.Millisecond,
			Horizon:   200 * time.Millisecond,
		},
		Admin: &AdminLoad{
			Every:    250 * time.Millisecond,
			Policies: base,
			Churn:    true,
			Periods:  []escrow.Millis{250, 500, 800, 1000, 2000},
		},
		Requirements: needs(func(n *check.Requirements) {
			n.Admissions, n.Denials, n.Windows, n.Full, n.Changes = 3000, 100, 30, 5, 20
		}),
	}
}
