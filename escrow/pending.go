package escrow

// This file has the constants and rules for leases of strategies without fixed windows, such as
// GCRA. The unspent credits of such a lease are pending: they count against the limit until the
// holder reports them as used or returns them, or until the lease expires. See
// docs/decisions/pending-units.md.

const (
	// MaxPendingLease is the longest TTL of such a lease, in ms. It is short, because a holder that crashes
	// blocks the refill for that long, and a recovered cluster admits nothing for that long.
	MaxPendingLease Millis = 5000
	// MinReportDelay is the smallest result of ReportDelay, in ms.
	MinReportDelay Millis = 10
	// reportsPerRefill is how often a holder reports in the time that an empty bucket takes to fill, while
	// the bucket is full.
	reportsPerRefill = 8
)

// ReportDelay returns within how many ms a holder should report the credits that it has spent. A
// credit is charged only when it is reported, so a late report delays the refill. That matters more
// as fewer units are free. refillTime is the time in which the strategy gives back a whole limit,
// in ms.
func ReportDelay(refillTime Millis, free, limit Credits) Millis {
	limit = max(1, limit)
	delay := Millis(partOf(Credits(refillTime/reportsPerRefill), min(free, limit), limit))
	return min(max(delay, MinReportDelay), MaxPendingLease/4)
}

// Drop removes the account of h, whether or not it has unspent credits, and subtracts its totals from those
// of the ledger. It returns those totals, which are zero for an unknown holder.
func (l *Ledger) Drop(h HolderID) Allotment {
	a := l.find(h)
	if a == nil {
		return Allotment{}
	}
	totals := a.Allotment
	l.outstanding, l.used = l.outstanding-(a.Granted-a.Returned), l.used-a.Used
	a.Allotment = Allotment{}
	l.Remove(h)
	return totals
}
