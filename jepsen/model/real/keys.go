package real

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// Keys: an operator changes the key between any two steps of the engine recalls. The world derives the
// key's allowance from the operator's commands and from the admissions at the clients, and never from the
// adjustments in the ledger. The checks of the engines leases and recalls then apply to that allowance:
// G1 to its upper bound, and G8 to its lower bound.
var keyChanging = engine{
	name:     "keys",
	kinds:    append(recallKinds[:len(recallKinds):len(recallKinds)], changeKeyKind),
	newState: func(s *state) engineState { return &keys{newRecalls(s)} },
}

const changeLeasedKey = leave + 1

type keys struct{ *recalls }

func (r *keys) actions(dst []model.Action) []model.Action {
	return r.keyActions(r.recalls.actions(dst), changeLeasedKey)
}

func (r *keys) do(kind uint8, c choice) error {
	if kind != changeLeasedKey {
		return r.recalls.do(kind, c)
	}
	a := r.keyOptions[c.place]
	before, wasBlocked := r.keyLimit(), r.operator.asked.blocked
	res, err := r.changeKey(a)
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("%s: %w", a.verb, err)
	}
	r.recordNotices()
	switch {
	case res.Wait != nil && (a.verb == reset || a.verb == refund):
		return r.checkWait(res.Wait)
	case res.Wait != nil:
		return fmt.Errorf("Keys: %s waits for a recall", a.verb)
	case a.verb == topUp && !r.isLive(r.state):
		return fmt.Errorf("Keys: a top-up at %d is in no window", r.rel(r.now))
	case !r.isLive(r.state):
	case a.verb == topUp:
		r.toppedUp += a.amount
	case a.verb == refund:
		r.forgive(a.amount, r.unreportable(false))
	case a.verb == reset || a.verb == resetNow:
		r.forgive(r.admitted+r.writtenOff, r.unreportable(a.verb == resetNow))
	case r.keyLimit() < before || r.operator.asked.blocked && !wasBlocked:
		r.due = r.now + r.w.MaxLeaseTTL + clock.Resolution
		return r.checkRecalled()
	}
	return nil
}

// unreportable returns how many admissions the owner may be unable to know of: the unreported credits of
// holders whose sessions have ended or that have let a recall pass. If the owner could not wait, those of
// all holders count.
func (r *keys) unreportable(noWait bool) (n escrow.Credits) {
	for _, a := range r.lost {
		n += a.Unspent()
	}
	for i := range r.edges {
		if noWait || r.isOverdue(i) {
			n += r.edges[i].allotment.Unspent()
		}
	}
	return n
}

// forgive records that up to n admissions are given back. unknown is the number of admissions that
// the owner cannot know of. The owner must give back the others, and may give back all.
func (r *keys) forgive(n, unknown escrow.Credits) {
	r.forgivenAtLeast = max(r.forgivenAtLeast, min(r.forgivenAtLeast+n, r.admitted-unknown))
	r.forgivenAtMost = min(r.forgivenAtMost+n, r.admitted+r.writtenOff)
}

// checkRecalled checks, after a block or a lower limit, that all holders were asked to return their
// credits if more are outstanding than the key may now have.
func (r *keys) checkRecalled() error {
	if _, most := r.allowance(r.state); r.outstanding() <= most {
		return nil
	}
	for i := range r.edges {
		if r.edges[i].allotment.Unspent() > 0 && r.debts[i].owed != escrow.RecallReturns && !r.isOverdue(i) {
			return fmt.Errorf("Keys: edge %c has credits beyond the key's new limit, and is not asked to return them", 'a'+i)
		}
	}
	return nil
}
