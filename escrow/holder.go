package escrow

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// A Holder identifies a holder of credits in each question to their owner and
// in each answer. It is used by the one goroutine that talks to the owner, with
// one question at a time.
//
// The owner has totals for each holder, and the holder has the same totals. A
// holder that forgets its totals, for any reason, must call StartOver.
// Otherwise the owner would tell it the same grants again, and they would be
// spent twice.
type Holder struct {
	Owner       string   // cluster that the credits belong to; "" until one has answered
	Generation  uint64   // of the owner, see Recovered; 0 until it has answered
	Incarnation uint64   // a random number other than 0, drawn by the holder
	Session     HolderID // given by the owner with its first answer; 0 until then
	Seq         uint64   // of the newest question, counted from 1
	TookBack    Nanos    // when it last took its name back, see Replaced; 0 for never
}

var (
	// ErrNotAnswer: this is not an answer to the newest question of the holder.
	// Ask again: the next question includes all that this one said.
	ErrNotAnswer = errors.New("not an answer to this question")
	// ErrOtherOwner: the answer is from another cluster, where the credits of this
	// holder are not known. To change to that cluster, call StartOver.
	ErrOtherOwner = errors.New("not the owner of these credits")
)

// Hear handles the identity in an answer. It fails with ErrNotAnswer or
// ErrOtherOwner, and changes nothing, if that is not an answer to the newest
// question; then ignore the whole answer. NB: before it, check with Possible
// what the answer says about budgets, since a forged answer may have a wrong
// session.
func (h *Holder) Hear(a Holder) error {
	switch {
	case a.Owner == "":
		return fmt.Errorf("%w: it names no cluster", ErrNotAnswer)
	case h.Owner != "" && a.Owner != h.Owner:
		return fmt.Errorf("%w: cluster %q, not %q", ErrOtherOwner, a.Owner, h.Owner)
	case h.Generation != 0 && a.Generation != h.Generation:
		return fmt.Errorf("%w: the cluster is of generation %d, not %d", ErrNotAnswer, a.Generation, h.Generation)
	case a.Incarnation != h.Incarnation || a.Seq != h.Seq:
		return fmt.Errorf("%w: it is to exchange %d of %016x, not %d of %016x", ErrNotAnswer, a.Seq, a.Incarnation, h.Seq, h.Incarnation)
	case a.Session == 0 || h.Session != 0 && a.Session != h.Session:
		return fmt.Errorf("%w: it is for session %d, not %d", ErrNotAnswer, a.Session, h.Session)
	}
	h.Owner, h.Session, h.Generation = a.Owner, a.Session, a.Generation
	return nil
}

// StartOver makes h a new holder, which holds nothing. The caller must forget
// every Holding at the same time. Call it when the owner has ended the session,
// and when the two sides disagree about totals.
func (h *Holder) StartOver(incarnation uint64) { h.Incarnation, h.Session = incarnation, 0 }

// Recovered handles the news that the owner has another generation: it lost what it knew
// of its last grants, and was made anew from an older state. It reports whether generation is higher
// than the known one. If so, the holder must stop spending. It may report its last totals under its old
// identity. Then it must call StartOver. A lower generation is that of nodes that should not run any
// more: nothing changes, and the holder asks others.
func (h *Holder) Recovered(generation uint64) bool {
	if generation <= h.Generation {
		return false
	}
	h.Generation = generation
	return true
}

// TakeBackPause is the shortest time between two calls of Replaced after which
// a holder takes its name back.
const TakeBackPause Nanos = 60_000 * clock.NanosPerMilli

// Replaced is for a holder that is told that another one has its name. It
// returns the reading from which the holder may take the name back, with
// StartOver. The first time it may do so at once, because the cause may be a late message from a
// process that has ended. If two processes really use one name, each takes it back at most once per
// TakeBackPause.
func (h *Holder) Replaced(now Nanos) Nanos {
	if h.TookBack == 0 {
		return now
	}
	return max(now, h.TookBack+TakeBackPause)
}
