package descriptor

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A request that matches a rule with reserveFor has two calls. The first one is a reservation. Its response has a Reservation as dynamic
// metadata, which Envoy returns in the second call, when the stream has ended. The second call may reach any node, so the Reservation has
// all that is needed to settle the reservation. A client never sees it, and cannot choose it.

// maxEnvoyCost is the highest cost that Envoy sends on purpose. It omits a descriptor with a higher one, but its check lets NaN pass,
// which arrives as a much higher number.
const maxEnvoyCost = 1_000_000_000

// reserves reports whether the match asks for a cost under a rule with reserveFor.
func (m *Match) reserves() bool { return m.Rule != nil && m.Rule.ReserveFor != 0 && !m.IsRefund }

func (m *Match) reservesEnforced() bool { return m.reserves() && m.IsEnforced() }

// prepareReservation makes the matches of a first call the parts of one reservation. None of their costs has been spent yet.
func prepareReservation(matches []*Match) {
	for _, m := range matches {
		m.IsReported = false
		switch {
		case !m.reserves():
		case m.Rule.TakesPermits() && !m.HasOwnHits: // The hits of the whole call are meant for the other rules.
			m.Hits = 1
		default:
			m.Hits = max(1, m.Hits)
		}
	}
}

// termsOf returns the terms of the reservation for the resolved matches of a first call, or nil if none has reserveFor. The reservation
// lasts for the shortest reserveFor. Its permits last for the shortest reserveFor among the concurrency limits, because their request may
// still be in flight after that of an estimate.
func termsOf(matches []*Match) *fsm.ReservationTerms {
	ttl := shortestTTL(matches, func(m *Match) bool { return !m.IsReported })
	if ttl == 0 {
		return nil
	}
	return &fsm.ReservationTerms{TTL: ttl, PermitTTL: shortestTTL(matches, func(m *Match) bool { return m.Rule.TakesPermits() })}
}

// shortestTTL returns the shortest reserveFor of the selected matches, or 0 if none has reserveFor. The rules in shadow mode count only if
// no selected rule is enforced.
func shortestTTL(matches []*Match, selects func(*Match) bool) clock.Millis {
	var enforced, ofAll clock.Millis
	for _, m := range matches {
		if !m.reserves() || !selects(m) {
			continue
		}
		ofAll = min(cmp.Or(ofAll, m.Rule.ReserveFor), m.Rule.ReserveFor)
		if m.IsEnforced() {
			enforced = min(cmp.Or(enforced, m.Rule.ReserveFor), m.Rule.ReserveFor)
		}
	}
	return cmp.Or(enforced, ofAll)
}

// A Reservation describes the reservation that a first call has made. The zero Reservation means that there is none.
type Reservation struct {
	// ID is the ID of the reservation.
	ID string
	// Costs has the cost of each part.
	Costs []int64
	// counts has the result of countOf for each part that is an estimate, and "" for the others.
	counts []string
}

// NewReservation returns the Reservation with the given ID, which has the parts of a first call in a domain.
func NewReservation(id, domain string, parts []fsm.Part) Reservation {
	r := Reservation{ID: id, Costs: make([]int64, len(parts)), counts: make([]string, len(parts))}
	for i := range parts {
		r.Costs[i] = parts[i].Cost
		if parts[i].Estimate {
			r.counts[i] = countOf(domain, &parts[i])
		}
	}
	return r
}

// countOf identifies the policy and the key of a part in a domain. The hash is cryptographic, because a client may choose the key.
func countOf(domain string, part *fsm.Part) string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q%q%q", domain, part.Policy, part.Key))
	return hex.EncodeToString(sum[:8])
}

// String returns the text that Envoy keeps: the ID, followed by "~COST" for each final part and by "~COST:COUNT" for each estimate.
func (r *Reservation) String() string {
	text := []byte(r.ID)
	for i, cost := range r.Costs {
		text = strconv.AppendInt(append(text, '~'), cost, 10)
		if r.counts[i] != "" {
			text = append(append(text, ':'), r.counts[i]...)
		}
	}
	return string(text)
}

// ParseReservation is the inverse of Reservation.String. It returns the zero Reservation for any other text, such as the default value that
// Envoy sends if the first call has made no reservation.
func ParseReservation(text string) Reservation {
	fields := strings.SplitN(text, "~", 1+fsm.MaxParts)
	if len(fields) < 2 || fields[0] == "" {
		return Reservation{}
	}
	r := Reservation{ID: fields[0]}
	for _, field := range fields[1:] {
		number, count, _ := strings.Cut(field, ":")
		cost, err := strconv.ParseInt(number, 10, 64)
		if err != nil || cost < 0 || cost > strategy.MaxCost {
			return Reservation{}
		}
		r.Costs, r.counts = append(r.Costs, cost), append(r.counts, count)
	}
	return r
}

// GiveBack sets each estimate to 0, for a request that has not run.
func (r *Reservation) GiveBack() {
	for i, count := range r.counts {
		if count != "" {
			r.Costs[i] = 0
		}
	}
}

// ResolveSecondCall is Resolve for the second call of a request in a domain. Each cost replaces the estimate with its policy and key
// in r.Costs, and its match then loses its rule. An estimate for which the call has no cost stays as it is. All other costs have
// been spent too, so they become reported costs.
func (r *Reservation) ResolveSecondCall(domain string, matches []*Match) {
	removeInactiveRules(matches)
	isReplaced := make([]bool, len(r.Costs))
	for _, m := range matches {
		if m.Rule == nil || m.IsRefund {
			continue
		}
		countsNoCost := m.Rule.Policy == "" || m.Rule.TakesPermits()
		keepsEstimate := m.reserves() && (!m.hasExplicitCost() || m.Hits > maxEnvoyCost)
		switch {
		case countsNoCost, keepsEstimate:
			m.Rule = nil
		case r.replaceEstimate(countOf(domain, new(m.ToPart(m.Hits))), m.Hits, isReplaced), m.Hits == 0:
			m.Rule = nil
		default:
			m.IsReported = true
		}
	}
}

// replaceEstimate gives a cost to the first estimate with the given count that is not replaced yet. If all of them are, it adds the
// cost to the first. It reports false if the count has no estimate.
func (r *Reservation) replaceEstimate(count string, cost int64, isReplaced []bool) bool {
	for i := range r.counts {
		if r.counts[i] == count && !isReplaced[i] {
			r.Costs[i], isReplaced[i] = cost, true
			return true
		}
	}
	first := slices.Index(r.counts, count)
	if first >= 0 {
		r.Costs[first] = min(r.Costs[first]+cost, strategy.MaxCost)
	}
	return first >= 0
}
