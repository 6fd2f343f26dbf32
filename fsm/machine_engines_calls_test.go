package fsm

import (
	"go/ast"
	"go/types"
	"maps"
	"slices"
	"testing"
)

// allowedCalls lists which part of the machine may call which. A part is an engine, or one of the types that combine
// engines. A call through a function of no such part, such as a method of Machine, counts as a call by the part that
// has called that function.
var allowedCalls = map[string][]string{
	// The operations on keys combine the records with the counts.
	"Keys": {
		"charging", "reservationEngine", "concurrencyEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine",
		"penaltyEngine", "periodEngine", "homeEngine", "delegationEngine", "sketchEngine", "boundEngine",
	},
	// A delegator tests a key as a charge does, and moves its usage out of the counters and back.
	"delegator": {
		"charging", "regionEngine", "reservationEngine", "homeEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine",
		"concurrencyEngine", "penaltyEngine", "sketchEngine", "delegationEngine", "sessionEngine", "boundEngine",
	},
	// Admit charges the rate of a concurrency limit, and a region passes the reports of its holders on to the root.
	"concurrencyEngine": {"charging", "regionEngine", "keyEngine", "sessionEngine", "boundEngine"},

	// These parts decide a charge. Each calls only those of them that follow it.
	"charging": {
		"regionEngine", "reservationEngine", "concurrencyEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine", "penaltyEngine",
		"sketchEngine", "homeEngine", "delegationEngine", "boundEngine",
	},
	"reservationEngine": {
		"regionEngine", "concurrencyEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine", "sketchEngine", "boundEngine",
		"homeEngine", "delegationEngine",
	},
	"regionEngine": {
		"concurrencyEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine", "penaltyEngine", "sketchEngine", "sessionEngine",
		"historyEngine", "periodEngine", "homeEngine", "delegationEngine", "boundEngine",
	},
	"homeEngine": {"ledgerEngine", "boundEngine"},
	// The counters read key records for leases, and to know which keys always have room. The ledger engine keeps all leases.
	"fairEngine":   {"ledgerEngine", "keyEngine", "sessionEngine", "boundEngine"},
	"rateEngine":   {"ledgerEngine", "keyEngine", "sketchEngine", "delegationEngine", "sessionEngine", "boundEngine"},
	"ledgerEngine": {"periodEngine", "keyEngine", "sketchEngine", "delegationEngine", "sessionEngine", "boundEngine"},
	"keyEngine":    {"penaltyEngine", "sketchEngine", "delegationEngine", "boundEngine"},

	"auditEngine":       {"historyEngine", "boundEngine"},
	"sequenceEngine":    {"idempotencyEngine", "boundEngine"},
	"idempotencyEngine": {"boundEngine"},
	"delegationEngine":  {"boundEngine"},
	"sessionEngine":     {"boundEngine"},
	"penaltyEngine":     {"boundEngine"},
	"sketchEngine":      {"boundEngine"},
	"historyEngine":     {"boundEngine"},
}

// decidingParts are the parts that decide a charge. None of them may call itself through the others.
var decidingParts = []string{
	"charging", "reservationEngine", "regionEngine", "fairEngine", "rateEngine", "ledgerEngine", "keyEngine", "penaltyEngine",
	"sketchEngine", "homeEngine", "delegationEngine",
}

// implementations lists the engines that a call of an interface's method may reach. The interface source is missing on
// purpose: through it, the ledger engine lets the engines above it supply the credits of a lease, which is no charge.
var implementations = map[string][]string{
	"counter":       {"ledgerEngine", "rateEngine", "fairEngine"},
	"keyCounter":    {"ledgerEngine", "rateEngine", "fairEngine", "concurrencyEngine"},
	"windowCounter": {"ledgerEngine", "fairEngine"},
}

func TestEngineCalls(t *testing.T) {
	calls := loadPackage(t, "").callsBetweenParts()
	for _, from := range slices.Sorted(maps.Keys(calls)) {
		for _, to := range slices.Sorted(maps.Keys(calls[from])) {
			if !slices.Contains(allowedCalls[from], to) {
				t.Errorf("%s must not call %s: %s", from, to, calls[from][to])
			}
		}
	}
	for from, all := range allowedCalls {
		for _, to := range all {
			if calls[from][to] == "" {
				t.Errorf("%s no longer calls %s: remove that from allowedCalls", from, to)
			}
		}
	}
}

func TestNoCycleDecidesACharge(t *testing.T) {
	var visit func(path []string)
	visit = func(path []string) {
		for _, next := range allowedCalls[path[len(path)-1]] {
			switch {
			case next == path[0]:
				t.Errorf("these parts call each other in a cycle: %v", path)
			case slices.Contains(decidingParts, next) && !slices.Contains(path, next):
				visit(append(slices.Clip(path), next))
			}
		}
	}
	for _, name := range decidingParts {
		visit([]string{name})
	}
}

// TestEngineCallsFindsViolations runs the search of TestEngineCalls on code that calls upwards in several ways.
func TestEngineCallsFindsViolations(t *testing.T) {
	const intruder = `package fsm
func (e *ledgerEngine) direct() { e.m.reservations.nextExpiry() }
func (e *sketchEngine) throughMachine() { e.m.decideKey(nil, nil) }
func (e *penaltyEngine) throughInterface() { e.m.counterOf(nil).count(nil) }`
	calls := loadPackage(t, intruder).callsBetweenParts()
	want := map[string]string{"ledgerEngine": "reservationEngine", "sketchEngine": "charging", "penaltyEngine": "fairEngine"}
	for from, to := range want {
		if calls[from][to] == "" {
			t.Errorf("the call from %s to %s was not found", from, to)
		}
	}
}

func isPart(name string) bool {
	return enginePrefixes[name] != "" || name == "charging" || name == "Keys" || name == "delegator"
}

// callsBetweenParts returns one chain of calls for each part and each other part that it calls.
func (p *loadedPackage) callsBetweenParts() map[string]map[string]string {
	var declared []*types.Func
	callees := make(map[*types.Func][]*types.Func)
	for _, file := range p.files {
		for _, decl := range file.Decls {
			d, ok := decl.(*ast.FuncDecl)
			if !ok {
				continue
			}
			f := p.definitions[d.Name].(*types.Func)
			declared = append(declared, f)
			for n := range ast.Preorder(d) {
				id, _ := n.(*ast.Ident)
				if callee, ok := p.uses[id].(*types.Func); ok {
					callees[f] = append(callees[f], callee.Origin())
				}
			}
		}
	}
	calls := make(map[string]map[string]string)
	for _, start := range declared {
		from, visited := receiverName(start), make(map[*types.Func]bool)
		if !isPart(from) {
			continue
		}
		if calls[from] == nil {
			calls[from] = make(map[string]string)
		}
		var follow func(f *types.Func, chain string)
		follow = func(f *types.Func, chain string) {
			for _, callee := range callees[f] {
				name, longer := receiverName(callee), chain+" > "+callee.Name()
				reached := implementations[name]
				if isPart(name) {
					reached = []string{name}
				} else if !visited[callee] {
					visited[callee] = true
					follow(callee, longer)
				}
				for _, to := range reached {
					if to != from && calls[from][to] == "" {
						calls[from][to] = longer
					}
				}
			}
		}
		follow(start, start.Name())
	}
	return calls
}
