package policy

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// An Operation is a kind of request that a policy may serve.
type Operation uint8

const (
	// Charge spends or tests the cost of one part of a request. Every policy with a limit serves it.
	Charge Operation = iota
	// Check, Peek, Forecast and Debit are the RPCs of throttlekit.v1 that have these names. A policy with a limit
	// serves them, unless its Origin refuses them.
	Check
	Peek
	Forecast
	Debit
	// Lease grants credits to an edge.
	Lease
	// FleetLease grants a Fleet lease: credits for the rest of a window, whose use is never reported.
	FleetLease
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
	case Charge:
		return p.Kind == Limit || p.Kind == FairShare
	case Check, Peek, Debit:
		return p.Serves(Charge) && !p.originRefuses(op)
	case Forecast: // What a tenant will get depends on the other tenants.
		return p.Kind == Limit && !p.originRefuses(op)
	case Lease:
		countsUnits := p.Serves(Charge) && p.Strategy != LeakyBucket // A leaky bucket assigns turns instead.
		return countsUnits && p.Counter == "" && !p.NeverResets()
	case FleetLease:
		return p.FleetLeases
	case Admit:
		return p.Kind == Concurrency
	case Acquire:
		return p.Kind == Concurrency && p.Strategy == ""
	}
	return false
}

// ServesPart reports whether a part of a charge for op may name the policy. A reservation may also take permits.
func (p *Policy) ServesPart(op Operation, isReservation bool) bool {
	if p.Serves(Acquire) {
		return isReservation && op == Charge
	}
	return p.Serves(op) && p.Serves(Charge)
}

// LimitTakesUndo reports whether the policy's own limit, apart from its further windows, gets its units back when a request is undone.
// A strategy without fixed windows may have refilled since the charge, and would then admit more than its burst. It therefore needs
// refundsRates, which stands for ApplicationRefunds. The turns of a leaky bucket are never given back.
func (p *Policy) LimitTakesUndo(refundsRates bool) bool {
	return p.HasFixedWindows() || (refundsRates && p.Strategy != "" && p.Strategy != LeakyBucket)
}

// TakesUndo reports whether LimitTakesUndo is true for the policy or for one of its further windows.
func (p *Policy) TakesUndo() bool {
	takesUndo := func(limit Policy) bool { return limit.LimitTakesUndo(p.ApplicationRefunds) }
	return p.LimitTakesUndo(p.ApplicationRefunds) || slices.ContainsFunc(p.Windows, takesUndo)
}

// CachesDenials reports whether nodes and edges may answer a request by repeating a recent denial,
// instead of sending the request through the Raft log.
func (p *Policy) CachesDenials() bool { return p.Serves(Charge) && !p.NoDenialCache }

// GrantsLeases reports whether a holder can get new credits under the policy. The owner's log decides
// every request under a policy with Windows or BlockFor, because no holder could charge the other windows
// or start a block.
func (p *Policy) GrantsLeases() bool { return p.Serves(Charge) && p.WhyNotLeased() == "" }

// NeedsLeasingBlock reports whether the policy is not leased only because it has a calendar period and no leasing block. It is false if
// the policy comes from a ThrottleKit file whose twoTier block has chosen strict checks.
func (p *Policy) NeedsLeasingBlock() bool {
	return p.Serves(Charge) && p.WhyNotLeased() == unleasedCalendar && p.ThrottleKit.Block != twoTier
}

// unleasedCalendar is the reason why a calendar quota is not leased by default. Customers pay for such quotas, and the credits of a holder
// that crashes stay counted.
const unleasedCalendar = "the policy has a calendar period and no leasing block, such as leasing: {}"

// WhyNotLeased returns the reason why no credits are leased under a policy that serves charges, or "".
func (p *Policy) WhyNotLeased() string {
	switch {
	case p.Strategy == LeakyBucket:
		return "a leakyBucket gives each request its own turn"
	case p.CountsAtOwner():
		return "the policy has " + p.settingForExactCounts()
	case p.Counter != "":
		return "the policy's counter is not its own name"
	case p.HasWindows():
		return "the policy has several windows"
	case p.BlockFor > 0:
		return "the policy has blockFor"
	case p.Leasing.Never:
		return "the policy has leasing: never"
	case p.Cadence.Kind.IsCalendar() && !p.Leasing.ByNodes && !p.FleetLeases:
		return unleasedCalendar
	}
	return ""
}

// Delegates reports whether the root may delegate a key of the policy to a home region, provided that no other policy shares the
// policy's counter. A leaky bucket cannot be divided into halves, because its test ignores the cost of a request.
func (p *Policy) Delegates() bool {
	isLeaky := p.Strategy == LeakyBucket
	for i := range p.Windows {
		isLeaky = isLeaky || p.Windows[i].Strategy == LeakyBucket
	}
	isDivisible := p.Kind == Limit && !isLeaky
	staysAtRoot := p.Counter != "" || p.Leasing.Never || p.CountsAtOwner()
	return isDivisible && !staysAtRoot
}

// CountsAtOwner reports whether each charge under the policy is one command at its owner, so that its counts are exact at all times.
// The keys of such a policy are never leased, delegated or counted in a sketch.
func (p *Policy) CountsAtOwner() bool { return p.settingForExactCounts() != "" }

// settingForExactCounts returns a setting because of which CountsAtOwner is true, as it is written in a file, or "".
func (p *Policy) settingForExactCounts() string {
	switch {
	case p.NeverResets():
		return "period: never"
	case p.HasBillingPeriods():
		return "billingPeriods"
	case p.Then != "":
		return "then"
	case p.Journal:
		return "journal"
	}
	return ""
}

// CountsInWindows reports whether the policy serves charges, and its own limit holds for fixed or calendar windows.
func (p *Policy) CountsInWindows() bool { return p.HasFixedWindows() && p.Serves(Charge) }

// HasLedgers reports whether each key has fixed windows of its own under the policy's own limit. Tenants of a fair share have none.
func (p *Policy) HasLedgers() bool { return p.HasFixedWindows() && p.Kind != FairShare }

// FixedWindowLength returns the length of the windows in which the policy's credits are counted. It is 0
// for calendar windows, whose length varies, for a prepaid balance, and for a strategy without fixed windows.
func (p *Policy) FixedWindowLength() clock.Millis {
	if p.Cadence.Kind != escrow.Fixed {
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
	switch {
	case !p.Serves(op) || !p.GrantsLeases():
		return false
	case op == Charge, op == Check, op == Debit:
		return p.Kind == FairShare || p.HasFixedWindows() && (p.Overdraft || p.Leasing.ByNodes)
	}
	return op == Lease
}

// MayPace reports whether a request under p may have to wait for its turn although it has not asked to, because p or its fallback
// is a leaky bucket.
func (p *Policy) MayPace() bool {
	return p.Rate.Name == LeakyBucket || (p.Fallback != nil && p.Fallback.Rate.Name == LeakyBucket)
}
