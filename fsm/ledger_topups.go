package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A ledger does not tell the credits of the limit from those of top-ups, but a restart must, because it keeps only the latter. Each
// credit comes from the limit that the key has at the time, and from the top-ups once that limit is used up. A lower limit therefore
// costs no top-ups, and a higher one restores none.

// A topUpUse says how much of its top-ups a key has spent in a calendar window. A stored value is never modified.
type topUpUse struct {
	// quota is how many of the key's credits may come from its limits. It exceeds the present limit if the key has
	// taken more under an earlier one.
	quota escrow.Credits
	// spentBefore is what the key had spent of its top-ups when quota last changed. It excludes a debt, which a higher limit pays.
	spentBefore escrow.Credits
	// carried is the part of the top-ups that a restart has moved here, and that was not revoked since. It comes from the key's
	// ledgers that started at origin or later.
	carried escrow.Credits
	origin  clock.Millis
}

// spentAt returns how many of the counted credits were paid from top-ups. The result exceeds the top-ups if the key is in debt.
func (u *topUpUse) spentAt(counted escrow.Credits) escrow.Credits {
	return min(counted, max(u.spentBefore, counted-u.quota), escrow.MaxCredits)
}

// topUpUse returns nil unless the budget has a calendar window that was topped up.
func (b *budget) topUpUse() *topUpUse {
	if b.corrected == nil {
		return nil
	}
	return b.corrected.topUps
}

func (b *budget) setTopUpUse(u topUpUse) { b.corrected = &storedCorrections{b.corrections(), &u} }

// unspentTopUps returns how many credits of its top-ups the key has not spent.
func (b *budget) unspentTopUps() escrow.Credits {
	u, a := b.topUpUse(), b.adjustments()
	if u == nil {
		return 0
	}
	return max(0, a.ToppedUp-u.spentAt(a.Counted(b.spent())))
}

// noteLimit must be called before a key spends credits of its budget b under the given limit.
func (e *ledgerEngine) noteLimit(p *policyState, key []byte, b *budget, limit escrow.Credits) {
	u := b.topUpUse()
	if u == nil || limit == u.quota {
		return
	}
	counted := b.adjustments().Counted(b.spent())
	spent := u.spentAt(counted)
	taken := min(u.quota, counted+b.Unspent()-spent) // Holders may have spent their leases under the earlier limit.
	if e.m.delegations.isDelegated(p, key) {
		taken = u.quota // Only the key's home knows how much the key has taken; see endDelegation.
	}
	if quota := max(limit, taken); quota != u.quota {
		b.setTopUpUse(topUpUse{quota, min(spent, b.adjustments().ToppedUp), u.carried, u.origin})
	}
}

// noteAdjustment updates the topUpUse after the adjustments of b have changed. settled is the key's count without its open reservations.
func (b *budget) noteAdjustment(limit, settled escrow.Credits) {
	if u := b.topUpUse(); u != nil {
		b.setTopUpUse(topUpUse{u.quota, min(u.spentBefore, settled, b.adjustments().ToppedUp), u.carried, u.origin})
	} else if b.adjustments().ToppedUp > 0 {
		// Before the first top-up, the key's limits have covered all credits that the ledger has granted. No limit has
		// covered a debt, so the quota excludes the debt, and the top-up pays it.
		b.setTopUpUse(topUpUse{quota: max(limit, b.adjustments().Counted(b.Outstanding()))})
	}
}

// revocable returns how many credits of the key's top-ups to the ledger id can be revoked in b, which may be nil.
func (b *budget) revocable(id ledgerID) escrow.Credits {
	switch {
	case b == nil || b.policy != id.count:
		return 0
	case b.id() == id:
		return escrow.MaxCredits
	case b.topUpUse() != nil && id.start >= b.topUpUse().origin:
		return b.topUpUse().carried
	}
	return 0
}

// noteRevocation records that n credits were revoked of a top-up to the ledger id.
func (b *budget) noteRevocation(id ledgerID, n escrow.Credits) {
	if u := b.topUpUse(); b.id() != id {
		b.setTopUpUse(topUpUse{u.quota, u.spentBefore, u.carried - n, u.origin})
	}
}

func appendTopUpUse(b []byte, u *topUpUse) []byte {
	return appendNumbers(appendNumbers(b, u.quota, u.spentBefore, u.carried), u.origin)
}

func (r *reader) topUpUse() topUpUse {
	return topUpUse{r.credits(), r.credits(), r.credits(), r.millis()}
}
