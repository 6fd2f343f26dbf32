package escrow

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// A Holder is the identity that a holder of credits sends in each request to their owner, and that
// the owner echoes in each response. It belongs to the single goroutine that exchanges with the
// owner, which has one request in flight at a time.
//
// The owner and the holder both keep the holder's totals. A holder that loses its totals for any
// reason must call StartOver. Otherwise the owner would report the same grants again, and the
// holder would spend them twice.
type Holder struct {
	// Owner is the ID of the cluster that owns the credits. It is empty until a cluster has
	// responded.
	Owner string
	// Generation is the owner's generation, or 0 until the owner has responded. See
	// AdvanceGeneration.
	Generation uint64
	// Incarnation is a nonzero random number that the holder chooses at startup and for each
	// StartOver. It tells apart successive holders with the same name.
	Incarnation uint64
	// Session is assigned by the owner in its first response, and is 0 until then.
	Session HolderID
	// Seq is the sequence number of the latest request, starting at 1.
	Seq uint64
	// ReclaimedAt is the monotonic time at which the holder last reclaimed its name from another
	// holder that had replaced it, or 0 if it never did. See NextReclaimAt.
	ReclaimedAt Nanos
}

var (
	// ErrUnexpectedResponse means that a message is not the response to the holder's latest
	// request. The holder should retry: the next request includes everything that the previous
	// request reported.
	ErrUnexpectedResponse = errors.New("not a response to the latest request")
	// ErrOtherOwner means that the response came from a different cluster, which does not know this
	// holder's credits. To switch to that cluster, call StartOver.
	ErrOtherOwner = errors.New("the response is from a cluster that does not own these credits")
)

// Apply checks the identity in a response and adopts its owner, session and generation. If resp
// does not belong to the latest request, Apply changes nothing and returns ErrUnexpectedResponse or
// ErrOtherOwner, and the caller must ignore the whole response.
//
// NB: Validate the budgets in the response with LeaseResponse.ValidFor before calling Apply,
// because a forged response may carry a wrong session.
func (h *Holder) Apply(resp Holder) error {
	switch {
	case resp.Owner == "":
		return fmt.Errorf("%w: it names no cluster", ErrUnexpectedResponse)
	case h.Owner != "" && resp.Owner != h.Owner:
		return fmt.Errorf("%w: cluster %q, not %q", ErrOtherOwner, resp.Owner, h.Owner)
	case h.Generation != 0 && resp.Generation != h.Generation:
		return fmt.Errorf("%w: the cluster has generation %d, want %d", ErrUnexpectedResponse, resp.Generation, h.Generation)
	case resp.Incarnation != h.Incarnation || resp.Seq != h.Seq:
		return fmt.Errorf("%w: it responds to exchange %d of incarnation %016x, want %d of %016x",
			ErrUnexpectedResponse, resp.Seq, resp.Incarnation, h.Seq, h.Incarnation)
	case resp.Session == 0, h.Session != 0 && resp.Session != h.Session:
		return fmt.Errorf("%w: it is for session %d, not %d", ErrUnexpectedResponse, resp.Session, h.Session)
	}
	h.Owner, h.Session, h.Generation = resp.Owner, resp.Session, resp.Generation
	return nil
}

// StartOver makes h a new holder that holds nothing. The caller must discard every Holding at the
// same time. Call StartOver when the owner has ended the session, or when the holder and the owner
// disagree about totals.
func (h *Holder) StartOver(incarnation uint64) { h.Incarnation, h.Session = incarnation, 0 }

// AdvanceGeneration records the owner's generation and reports whether it is higher than the known
// one. A higher generation means that the owner was recovered from an older state and has lost its
// latest grants. The holder must then stop spending and call StartOver.
//
// A lower generation comes from nodes that should no longer be running. Nothing changes, and the
// holder should try other nodes.
func (h *Holder) AdvanceGeneration(generation uint64) bool {
	if generation <= h.Generation {
		return false
	}
	h.Generation = generation
	return true
}

// ReclaimInterval is the minimum time between two occasions on which a holder reclaims its name
// from another holder. See NextReclaimAt.
const ReclaimInterval Nanos = 60_000 * clock.NanosPerMilli

// NextReclaimAt returns the monotonic time from which a holder that was replaced by another holder
// of the same name may reclaim the name by calling StartOver. The first time it may do so at once,
// because the cause may be a delayed message from a process that has exited. If two live processes
// use the same name, each reclaims it at most once per ReclaimInterval.
func (h *Holder) NextReclaimAt(now Nanos) Nanos {
	if h.ReclaimedAt == 0 {
		return now
	}
	return max(now, h.ReclaimedAt+ReclaimInterval)
}
