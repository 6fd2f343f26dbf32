package escrow

// Adjustments are the corrections that operators and applications have made to one key's count in one
// window. They add to the key's limit, and do not reduce its count, because holders keep absolute totals
// of that count. ToppedUp falls only by Revoke, and Forgiven only when it is so large that it must be
// rebased; see NeedsRebase.
//
// Invariant: 0 <= ToppedUp <= MaxCredits, and 0 <= Forgiven <= the credits that the key has spent.
type Adjustments struct {
	// ToppedUp is the sum of the top-ups that were not revoked.
	ToppedUp Credits
	// Forgiven is the part of the spent credits that resets and refunds have given back.
	Forgiven Credits
	// Rebases counts how often Forgiven was rebased. Two values of Forgiven are comparable only if it is the same for both.
	Rebases uint32
}

// Capacity returns how many credits a key with the given limit may spend in the window, at most
// MaxCredits.
func (a Adjustments) Capacity(limit Credits) Credits {
	return min(limit+a.ToppedUp+a.Forgiven, MaxCredits)
}

// Counted returns how many of the spent credits still count against the limit.
func (a Adjustments) Counted(spent Credits) Credits { return max(0, spent-a.Forgiven) }

// TopUp adds n credits, in [1, MaxCredits], for a key with the given limit. It changes nothing and
// returns false if the capacity would exceed MaxCredits.
func (a *Adjustments) TopUp(n, limit Credits) bool {
	if a.Capacity(limit)+n > MaxCredits {
		return false
	}
	a.ToppedUp += n
	return true
}

// Revoke takes back up to n credits of the top-ups, and returns how many it took. As after a lowered limit, the
// capacity may then be less than what the key has spent, and later top-ups pay the difference first.
func (a *Adjustments) Revoke(n Credits) Credits {
	n = min(n, a.ToppedUp)
	a.ToppedUp -= n
	return n
}

// AllSpent is the argument of Forgive for a reset. It exceeds what a key can have spent, which is at most
// MaxCredits from its ledger and as much again as a debt.
const AllSpent Credits = 4 * MaxCredits

// Forgive gives back up to n of the credits that the key has spent in the window, and returns how many it
// gave back. No credit is forgiven twice, so repeating the call creates none. The caller must then consult
// NeedsRebase.
func (a *Adjustments) Forgive(n, spent Credits) Credits {
	n = min(n, a.Counted(spent))
	a.Forgiven += n
	return n
}

// NeedsRebase reports whether Forgiven is so large that Capacity saturates under the given limit, or would
// under a limit of MaxCredits/2. That happens when an absurdly large cost is forgiven. The owner must then
// subtract as much as it can from both Forgiven and the credits that it has counted itself, which leaves
// Counted and the totals of holders unchanged.
func (a Adjustments) NeedsRebase(limit Credits) bool {
	return max(limit, MaxCredits/2)+a.ToppedUp+a.Forgiven > MaxCredits
}
