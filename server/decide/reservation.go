package decide

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// A reservation with policies of a region and of the root consists of one reservation in each
// cluster. The client gets a MixedID, from which any node of the region can settle both.

// These are the indexes of the two sides of a mixed reservation.
const (
	RootSide = iota
	RegionSide
)

// A MixedID names the two reservations of a mixed request. A client that alters it gains nothing,
// because each cluster checks the owner and the costs of its own reservation.
type MixedID struct {
	// IDs is indexed by side. An ID is empty if only shadow mode has admitted its side, which then
	// has nothing to settle.
	IDs [2]string
	// layout has one letter for each part of the request, from estimateLetters, differingLetters,
	// finalLetters or permitLetters.
	layout string
}

// These letters, by side, describe a part in MixedID.layout. differingLetters replace
// estimateLetters for an estimate that differs from the request's first one, and permitLetters replace
// finalLetters for a part under a concurrency limit if its side has taken permits.
const (
	estimateLetters  = "ab"
	differingLetters = "cd"
	finalLetters     = "AB"
	permitLetters    = "PQ"
	allLetters       = estimateLetters + differingLetters + finalLetters + permitLetters
)

// mixedIDSeparator occurs in no other ID, and needs no escaping in a URL.
const mixedIDSeparator = "."

func (id MixedID) String() string {
	return strings.Join([]string{id.IDs[RootSide], id.IDs[RegionSide], id.layout}, mixedIDSeparator)
}

// ParseMixedID is the inverse of MixedID.String. It reports false for any other text.
func ParseMixedID(text string) (MixedID, bool) {
	fields := strings.SplitN(text, mixedIDSeparator, 3)
	if len(fields) != 3 || len(fields[2]) > fsm.MaxParts || strings.Trim(fields[2], allLetters) != "" {
		return MixedID{}, false
	}
	id := MixedID{IDs: [2]string{fields[0], fields[1]}, layout: fields[2]}
	isMixed := len(id.PartsOf(RootSide)) > 0 && len(id.PartsOf(RegionSide)) > 0
	return id, isMixed && id.IDs != [2]string{}
}

// Len returns the number of parts of both sides together.
func (id MixedID) Len() int { return len(id.layout) }

// PartsOf returns the indexes of the parts of one side.
func (id MixedID) PartsOf(side int) (indexes []int) {
	for i, letter := range []byte(id.layout) {
		if strings.IndexByte(allLetters, letter)%len(id.IDs) == side { // The letters of the two sides alternate.
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// HasPermits reports whether one side has taken permits.
func (id MixedID) HasPermits(side int) bool {
	return strings.IndexByte(id.layout, permitLetters[side]) >= 0
}

// CheckCosts returns an error unless the number of costs in a settlement fits the reservation.
func (id MixedID) CheckCosts(costs []int64) error {
	isOneForAll := len(costs) == 1 && (costs[0] == 0 || !strings.ContainsAny(id.layout, differingLetters))
	if len(costs) == id.Len() || isOneForAll {
		return nil
	}
	return &fsm.FieldError{
		Field: "costs", Value: fmt.Sprintf("%d of them", len(costs)),
		Want: fmt.Sprintf("one for each of the %d parts, or a single one if it is 0 or all estimates are equal", id.Len()),
	}
}

// sideOf returns the side of the part with the index i.
func (q *request) sideOf(i int) int {
	if q.isInherited(i) {
		return RootSide
	}
	return RegionSide
}

// layout returns MixedID.layout for q, whose sides have made the given reservations.
func (q *request) layout(sides *[2]fsm.Reservation) string {
	var layout []byte
	var firstEstimate int64
	for i, p := range q.Parts {
		letters := finalLetters
		switch {
		case q.takesPermits(i) && sides[q.sideOf(i)].PermitTTL > 0:
			letters = permitLetters
		case p.Estimate && !q.takesPermits(i):
			firstEstimate, letters = cmp.Or(firstEstimate, p.Cost), estimateLetters
			if p.Cost != firstEstimate {
				letters = differingLetters
			}
		}
		layout = append(layout, letters[q.sideOf(i)])
	}
	return string(layout)
}

// reserveAtBothOwners implements askBothOwners for a reservation. groups is indexed by side. The region reserves tentatively, the root
// decides, and the region then confirms or abandons its side. Whichever cluster denies the request, no part is charged.
func (d *Decider) reserveAtBothOwners(ctx context.Context, q *request, groups []group) (Result, error) {
	var sides [2]fsm.Reservation
	reserve := func(side int, ask func(context.Context, *request) (Result, error)) (Result, error) {
		return d.split(ctx, q, q.notAsked(), groups[side:side+1], func(ctx context.Context, sub *request) (Result, error) {
			sub.Reservation = new(*q.Reservation)
			sub.Reservation.Tentative = side == RegionSide
			reserved, err := ask(ctx, sub)
			if r := reserved.Reservation; err == nil && r != nil {
				sides[side] = *r
			}
			return reserved, err
		})
	}
	own, err := reserve(RegionSide, d.askLog)
	if err != nil || !q.admits(own.Decisions) {
		return own, err
	}
	res, err := reserve(RootSide, d.askOwner)
	id := MixedID{IDs: [2]string{sides[RootSide].ID, sides[RegionSide].ID}, layout: q.layout(&sides)}
	if err != nil || !q.admits(res.Decisions) {
		// NB: If the root may have reserved, a retry with the same idempotency key must not be denied by the region.
		if q.Once.Key == "" || !errors.Is(err, transport.ErrOutcomeUnknown) {
			_ = d.resolveRegionSide(ctx, id, false) // After a failure, the region's log abandons the side within a minute.
		}
		return res, err
	}
	if err := d.resolveRegionSide(ctx, id, true); err != nil {
		if q.Once.Key == "" && id.IDs[RootSide] != "" { // No retry can complete the request.
			d.cancelRootSide(ctx, q, id)
		}
		return Result{}, fmt.Errorf("%w: the root has reserved, and the region has failed to confirm: %v", transport.ErrOutcomeUnknown, err)
	}
	for _, i := range groups[RegionSide].parts {
		res.Decisions[i] = own.Decisions[i]
	}
	if id.IDs != [2]string{} {
		res.Reservation = joinReservations(id, &sides)
	}
	return res, nil
}

// joinReservations describes the reservations of both sides as one, which lasts until the first of them ends.
func joinReservations(id MixedID, sides *[2]fsm.Reservation) *fsm.Reservation {
	whole, hasEnforcedPermits := &fsm.Reservation{ID: id.String(), ExpiresAt: clock.MaxInstant}, false
	for _, r := range sides {
		if r.ID != "" {
			whole.ExpiresAt = min(whole.ExpiresAt, r.ExpiresAt)
		}
		if r.PermitTTL > 0 {
			whole.PermitTTL = min(cmp.Or(whole.PermitTTL, r.PermitTTL), r.PermitTTL)
			hasEnforcedPermits = hasEnforcedPermits || !r.PermitsInShadow
		}
	}
	whole.PermitsInShadow = whole.PermitTTL > 0 && !hasEnforcedPermits
	return whole
}

// resolveRegionSide confirms or abandons the tentative reservation in the region, if there is one.
func (d *Decider) resolveRegionSide(ctx context.Context, id MixedID, confirm bool) error {
	if id.IDs[RegionSide] == "" {
		return nil
	}
	return d.cluster.ResolveReservation(context.WithoutCancel(ctx), id.IDs[RegionSide], confirm)
}

// cancelRootSide gives back the estimates that q has reserved at the root.
func (d *Decider) cancelRootSide(ctx context.Context, q *request, id MixedID) {
	indexes := id.PartsOf(RootSide)
	costs := make([]int64, len(indexes))
	for n, i := range indexes {
		if !q.Parts[i].Estimate {
			costs[n] = q.Parts[i].Cost
		}
	}
	d.cluster.SettleAtParent(context.WithoutCancel(ctx), &q.Request, id.IDs[RootSide], costs)
}
