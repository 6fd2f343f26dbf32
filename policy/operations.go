package policy

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/strategy"
)

// An Operation is a kind of request that a policy may serve.
type Operation uint8

const (
	// Charge spends the cost of one part of a request. Every policy with a limit serves it, and under a token budget the
	// part is decided like a Debit.
	Charge Operation = iota
	// Check spends a cost on each of one or more keys, if the limit allows it.
	Check
	// Peek reports whether a cost of 1 would be allowed, without spending anything.
	Peek
	// Forecast reports how much would be allowed and when, without spending anything.
	Forecast
	// Lease grants credits to an edge.
	Lease
	// FleetLease grants a Fleet lease: credits for the rest of a window, whose use is never reported.
	FleetLease
	// Debit counts tokens that were already spent.
	Debit
	// Admit takes a slot, which the RPC Heartbeat renews and the RPC Release frees.
	Admit
	// Acquire waits for permits and holds them, or holds a share of the concurrency limit.
	Acquire
)

var operationNames = [...]string{
	Check: "check", Peek: "peek", Forecast: "forecast", Lease: "lease", FleetLease: "reserve", Debit: "debit", Admit: "admit",
	Acquire: "acquire", Charge: "charge",
}

func (op Operation) String() string {
	if int(op) < len(operationNames) {
		return operationNames[op]
	}
	return fmt.Sprintf("Operation(%d)", uint8(op))
}

// Serves reports whether the policy supports op. It is the single source of truth for this; other
// packages must not decide it themselves.
func (p *Policy) Serves(op Operation) bool {
	switch op {
	case Check:
		return p.Kind == Plain || p.Kind == TwoTier || p.Kind == Federated || p.Kind == Fair
	case Peek, Forecast:
		return p.Kind == Plain || p.Kind == Meter || p.Kind == TwoTier && p.Tier.Mode == Strict
	case Lease:
		return p.Serves(Check) && p.Strategy != LeakyBucket || p.Kind == Meter && (p.Pool == "" || p.Pool == p.Name)
	case FleetLease:
		return p.Kind == Federated
	case Debit:
		return p.Kind == Meter
	case Charge:
		return p.Serves(Check) || p.Serves(Debit)
	case Admit:
		return p.Kind == Guarded
	case Acquire:
		return p.Kind == Guarded && p.Strategy == ""
	}
	return false
}

// CachesDenials reports whether nodes and edges may answer a request by repeating a recent denial
// of a strict check or a debit, instead of sending the request through the Raft log.
func (p *Policy) CachesDenials() bool {
	return (p.Serves(Check) || p.Serves(Debit)) && !p.NoDenialCache && p.Tier.Mode != Strict
}

// GrantsLeases reports whether a holder can get new credits under the policy. The owner's log decides
// every request under a policy with Windows or BlockFor, because no holder could charge the other windows
// or start a block.
func (p *Policy) GrantsLeases() bool {
	return p.Serves(Lease) && !p.NeverLeases && !p.HasWindows() && p.BlockFor == 0
}

// LeasedByNodes reports whether nodes decide checks from credits that they have leased.
func (p *Policy) LeasedByNodes() bool {
	return (p.Kind == Federated || p.Kind == TwoTier && p.Tier.Mode == Leased) && p.Serves(Lease)
}

// FixedWindowLength returns the length of the windows in which the policy's credits are counted. It is 0
// for calendar windows, whose length varies, and for a strategy without fixed windows.
func (p *Policy) FixedWindowLength() clock.Millis {
	if p.Cadence.Kind != escrow.Fixed || p.Rate != (strategy.Params{}) {
		return 0
	}
	return p.Cadence.Period
}

// RefillTime returns the time in which the policy's strategy gives back a whole limit or burst, in [1,
// escrow.MaxPeriod] ms. It is 0 unless the policy has a valid strategy without fixed windows.
func (p *Policy) RefillTime() clock.Millis {
	by, err := strategy.New(p.Rate)
	if err != nil {
		return 0
	}
	return clock.Millis(min(max(1, strategy.RefillTime(by)), float64(escrow.MaxPeriod)))
}

// ServedFromEscrow reports whether a region serves op itself, from credits that the root has
// granted to the region. A region forwards all other operations on the root's policies.
func (p *Policy) ServedFromEscrow(op Operation) bool {
	if op == Charge {
		return p.Kind == Meter && p.ServedFromEscrow(Debit) || p.ServedFromEscrow(Check)
	}
	return p.GrantsLeases() && (op == Lease || op == Debit || op == Check && (p.Kind == Federated || p.Kind == Fair))
}
