package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A ledger does not tell the credits of the limit from those of top-ups, but a restart must, because it keeps only the latter. A key
// spends its top-ups after the highest limit that it has had in the window so far. A lower limit therefore costs no top-ups, and
// a higher one restores none.

// A topUpUse says how much of its top-ups a key has spent in a calendar window. A stored value is never modified.
type topUpUse struct {
	// highestLimit is the count beyond which the key spends its top-ups. spentBefore is what it has spent of them under lower limits.
	highestLimit, spentBefore escrow.Credits
	// carried is the part of the top-ups that a restart has moved here, and that was not revoked since. It comes from the key's
	// ledgers that started at origin or later.
	carried escrow.Credits
	origin  clock.Millis
}

// spentAt returns how many of the counted credits were paid from top-ups. The result exceeds the top-ups if the key is in debt.
func (u *topUpUse) spentAt(counted escrow.Credits) escrow.Credits {
	return min(counted, max(u.spentBefore, counted-u.highestLimit), escrow.MaxCredits)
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

// noteLimit must be called before the key spends credits of b under the given limit.
func (b *budget) noteLimit(limit escrow.Credits) {
	if u := b.topUpUse(); u != nil && limit > u.highestLimit {
		b.setTopUpUse(topUpUse{limit, u.spentAt(b.adjustments().Counted(b.spent())), u.carried, u.origin})
	}
}

// noteAdjustment updates the topUpUse after the adjustments of b have changed. settled is the key's count without its open reservations.
func (b *budget) noteAdjustment(limit, settled escrow.Credits) {
	if u := b.topUpUse(); u != nil {
		b.setTopUpUse(topUpUse{u.highestLimit, min(u.spentBefore, settled), u.carried, u.origin})
	} else if b.adjustments().ToppedUp > 0 {
		b.setTopUpUse(topUpUse{highestLimit: min(max(limit, settled), escrow.MaxCredits)})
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
		b.setTopUpUse(topUpUse{u.highestLimit, u.spentBefore, u.carried - n, u.origin})
	}
}

func appendTopUpUse(b []byte, u *topUpUse) []byte {
	return appendNumbers(appendNumbers(b, u.highestLimit, u.spentBefore, u.carried), u.origin)
}

func (r *reader) topUpUse() topUpUse {
	return topUpUse{r.credits(), r.credits(), r.credits(), r.millis()}
}
