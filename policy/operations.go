package policy

import "fmt"

// An Operation is what callers may ask of a policy.
type Operation uint8

const (
	Check    Operation = iota // spend a cost on each of some keys, where it is allowed
	Peek                      // would a cost of 1 be allowed? Spends nothing
	Forecast                  // how much would be allowed, and when? Spends nothing
	Lease                     // lend credits to an edge
	Reserve                   // give credits away for the rest of a window
	Debit                     // count tokens that were spent already
	Admit                     // take a slot, which Heartbeat keeps and Release gives back
	Acquire                   // wait for permits and hold them, or hold a share of the limit
	Consume                   // count a cost that may already be spent, even beyond the limit
)

var operationNames = [...]string{
	Check: "check", Peek: "peek", Forecast: "forecast", Lease: "lease", Reserve: "reserve", Debit: "debit", Admit: "admit", Acquire: "acquire",
	Consume: "consume",
}

func (op Operation) String() string {
	if int(op) < len(operationNames) {
		return operationNames[op]
	}
	return fmt.Sprintf("Operation(%d)", uint8(op))
}

// Serves reports whether callers may ask this of the policy. It is the only
// place that decides it: all other packages ask here.
func (p *Policy) Serves(op Operation) bool {
	switch op {
	case Check:
		return p.Kind == Plain || p.Kind == TwoTier || p.Kind == Federated || p.Kind == Fair
	case Peek, Forecast:
		return p.Serves(Check) && !p.DecidedByNodes() && p.Kind != Fair
	case Lease:
		return p.Ledger() && p.Kind != Guarded && !p.Sharing.Reference || p.Kind == Meter
	case Reserve:
		return p.Kind == Federated
	case Debit:
		return p.Kind == Meter
	case Consume:
		return p.Serves(Check) || p.Serves(Debit)
	case Admit:
		return p.Kind == Guarded && !p.Guard.PerKey
	case Acquire:
		return p.Kind == Guarded && p.Strategy == ""
	}
	return false
}

// DecidedByNodes reports whether each node may decide checks by itself. Otherwise
// every check is a command in the log.
func (p *Policy) DecidedByNodes() bool {
	return p.Kind == Federated || p.Kind == TwoTier && p.Tier.Mode != Strict
}

// HeldByNodes reports whether nodes decide checks from credits that they hold. It
// implies DecidedByNodes.
func (p *Policy) HeldByNodes() bool {
	return p.Kind == Federated || p.Kind == TwoTier && p.Tier.Mode == Leased
}

// FromEscrow reports whether a region answers this by itself, from credits that the root has
// granted to it. It forwards all other calls about the root's policies.
func (p *Policy) FromEscrow(op Operation) bool {
	return p.Serves(Lease) && (op == Lease || op == Debit || op == Check && (p.Kind == Federated || p.Kind == Fair))
}
