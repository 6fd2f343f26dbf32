package fsm

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy"
)

// MaxListedReservations bounds ReservationQuery.PageSize.
const MaxListedReservations = 10_000

// A ReservationQuery selects the reservations that have an estimate in the counts of a policy. The estimate may have been made under
// another policy with the same counter.
type ReservationQuery struct {
	Policy string
	// Key, unless it is nil, selects the estimates of one key, which is in its stored form.
	Key *string
	// After is the ID of the last reservation of the previous page, or "".
	After string
	// PageSize is in [1, MaxListedReservations].
	PageSize int
}

// A ReservationStatus describes a reservation that is neither settled nor canceled.
type ReservationStatus struct {
	ID string
	// Caller has made the reservation. It is "" for a caller without an identity.
	Caller bound.Owner
	// ExpiresAt is on the cluster clock. Expired is true if that time has passed.
	ExpiresAt clock.Millis
	Expired   bool
	// Estimates has the parts that the query selects.
	Estimates []Estimate
}

// An Estimate is a part of a reservation that is not final.
type Estimate struct {
	Policy, Key string
	Cost        int64
}

// ListReservations returns a page of the open reservations that q selects, and of the expired ones that a settlement can still
// correct, oldest first and as of View.Now. It visits all reservations of the view, and fails as ListKeys does. Under a policy of
// the root, a region lists the reservations of the policy's fallback, if it has any.
func (v *View) ListReservations(q ReservationQuery) (page []ReservationStatus, more bool, err error) {
	m := v.readOnlyMachine()
	p := m.lookUpPolicy([]byte(q.Policy))
	if fallback := p.fallbackOf(m.lookUpPolicy); fallback != nil && m.reservations.hasClaimUnder(fallback) {
		p = fallback
	} else if err := checkCountsKeys(p, q.Policy); err != nil {
		return nil, false, err
	}
	after, _, isID := parseReservationID(q.After)
	switch {
	case q.PageSize < 1 || q.PageSize > MaxListedReservations:
		return nil, false, fieldError("page_size", q.PageSize, "1 to %d", MaxListedReservations)
	case q.After != "" && !isID:
		return nil, false, fieldError("page_token", abbreviate(q.After), "the next_page_token of the previous page")
	}
	var tables []string
	for _, limit := range p.limitsOf(m.lookUpPolicy) {
		tables = append(tables, string(limit.sketchID()))
	}
	page = m.reservations.listAfter(after, q.PageSize+1, func(cl *claim) bool {
		matchesKey := q.Key == nil || *q.Key == cl.count.key
		return matchesKey && (cl.policy == p.Name || slices.Contains(tables, cl.count.table))
	})
	return page[:min(len(page), q.PageSize)], len(page) > q.PageSize, nil
}

// hasClaimUnder reports whether a reservation that is neither settled nor canceled has a claim under p. It visits all reservations.
func (e *reservationEngine) hasClaimUnder(p *policyState) bool {
	return len(e.listAfter(0, 1, func(cl *claim) bool { return cl.policy == p.Name })) > 0
}

// listAfter describes the first n reservations with a number above after that have a selected claim.
func (e *reservationEngine) listAfter(after uint64, n int, selects func(*claim) bool) (page []ReservationStatus) {
	first, last := firstKeys{size: n}, string(reservationKey(after))
	for key, r := range cow.All(e.reservations) {
		if key > last && first.accepts(rankedKey{key: key}) && e.describe(r, selects).Estimates != nil {
			first.add(rankedKey{key: key})
		}
	}
	for _, k := range first.sorted() {
		r := cow.Get(e.reservations, []byte(k.key))
		s := e.describe(r, selects)
		s.ID = e.idOf(binary.BigEndian.Uint64([]byte(k.key)), r.nonce)
		page = append(page, s)
	}
	return page
}

// describe returns the status of r without its ID. The status has no estimates if r does not belong in a list.
func (e *reservationEngine) describe(r *reservation, selects func(*claim) bool) ReservationStatus {
	s := ReservationStatus{Caller: r.caller, ExpiresAt: r.deadline, Expired: r.hasExpired || r.deadline <= e.m.now}
	if r.hasExpired {
		s.ExpiresAt -= ReservationRetention
	}
	if e.m.now < s.ExpiresAt+ReservationRetention {
		s.Estimates = r.selectEstimates(func(cl *claim) bool {
			return selects(cl) && (!s.Expired || e.outlastsExpiry(e.m.lookUpPolicy([]byte(cl.policy)), cl))
		})
	}
	return s
}

// selectEstimates returns the parts of r that have a selected claim.
func (r *reservation) selectEstimates(selects func(*claim) bool) (all []Estimate) {
	var isListed [MaxParts]bool
	for i := range r.claims {
		cl := &r.claims[i]
		if isListed[cl.part] || !selects(cl) {
			continue
		}
		// The first claim of a part is that of its policy, and the others are those of further windows.
		own := slices.IndexFunc(r.claims, func(x claim) bool { return x.part == cl.part })
		all, isListed[cl.part] = append(all, Estimate{r.claims[own].policy, cl.count.key, r.estimates[cl.part]}), true
	}
	return all
}

// EstimatesOf returns the parts that a CancelReservation with the given ID can change, including those with permits. A reservation
// that is settled or canceled has no estimates. EstimatesOf fails with ErrUnknownReservation, or with ErrForward in a region that has
// not made the reservation.
func (m *Machine) EstimatesOf(id string) ([]Estimate, error) {
	_, r, err := m.reservations.lookUp(id)
	if err != nil {
		return nil, err
	}
	estimates := r.selectEstimates(func(*claim) bool { return true })
	for i := range estimates { // Permissions name the policy, and not its fallback.
		estimates[i].Policy = strings.TrimSuffix(estimates[i].Policy, policy.FallbackSuffix)
	}
	for _, t := range m.reservations.ticketsOf(id, r.owner) {
		estimates = append(estimates, Estimate{m.names[t.limitID], t.key, t.permits})
	}
	return estimates, nil
}

// parseReservationID returns the number and the nonce in the ID of any cluster's reservation.
func parseReservationID(id string) (number uint64, nonce [16]byte, ok bool) {
	tag, rest, _ := strings.Cut(id, "-")
	number, nonce, ok = parseLeaseID([]byte(rest))
	return number, nonce, ok && len(tag) == len(clusterTag(""))
}
