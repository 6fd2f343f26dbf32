package mutant

// These mutants take shortcuts in the rule for pending units; see docs/decisions/pending-units.md.
// The model checker must detect them.
const (
	// ChargedWhenGranted charges the credits of a lease when they are granted, so that the bucket refills
	// while they can still be spent.
	ChargedWhenGranted Name = "charged-when-granted"
	// OwnPendingOnly counts only the pending units of the holder that asks for a lease.
	OwnPendingOnly Name = "own-pending-only"
	// ExpiredLeaseFree does not charge the unspent credits of an expired lease.
	ExpiredLeaseFree Name = "expired-lease-free"
	// ReportBackdated charges reported credits as of the beginning of the lease.
	ReportBackdated Name = "report-backdated"
	// StrictIgnoresPending decides strict checks without the pending units.
	StrictIgnoresPending Name = "strict-ignores-pending"
	// SizeNotClamped applies the smallest size of a grant after it has clamped the grant to the free units.
	SizeNotClamped Name = "size-not-clamped"

	// ExpiredReservationFree does not charge a reservation that nobody has settled.
	ExpiredReservationFree Name = "expired-reservation-free"
	// RefundedTwice lets a repeated settlement give the difference back again.
	RefundedTwice Name = "refunded-twice"
	// RefundInNextWindow gives the difference back to the window in which the reservation is settled.
	RefundInNextWindow Name = "refund-in-next-window"
)
