package fsm

import (
	"math"
	"math/bits"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// An Envoy that is not configured to send its second call leaves each of its holds to expire. To find such a mistake, each policy
// remembers how the latest holds of the rules that name it have ended.

const (
	// recentHolds is the number of outcomes that are kept for a rule, and maxHoldRules the number of rules for a policy.
	recentHolds  = 32
	maxHoldRules = 64
	// minHoldsToJudge is the number of outcomes from which a rule is reported.
	minHoldsToJudge = 3
)

// A holdRule is an Envoy rule for which a reservation was made.
type holdRule struct {
	policy string
	id     uint32 // Part.HoldRule
}

func appendHoldRule(b []byte, x *holdRule) []byte {
	return appendNumbers(appendString(b, x.policy), x.id)
}

func (r *reader) holdRule() holdRule {
	return holdRule{r.policyName(), uint32(r.count(math.MaxUint32))}
}

// holdOutcomes says how the latest holds of one rule have ended.
type holdOutcomes struct {
	rule uint32 // Part.HoldRule
	// expired has one bit for each of the latest ended holds, which is set if the hold has expired. The lowest bit is the latest.
	expired uint32
	ended   uint8 // at most recentHolds
}

// appendHoldOutcomes appends policyState.holdOutcomes as an optional field.
func appendHoldOutcomes(b []byte, tag fieldTag, all []holdOutcomes) []byte {
	if len(all) == 0 {
		return b
	}
	return appendList(appendFlagField(b, tag, true), all, func(b []byte, x *holdOutcomes) []byte {
		return appendNumbers(b, x.rule, x.expired, uint32(x.ended))
	})
}

func (r *reader) holdOutcomes(tag fieldTag) []holdOutcomes {
	if !r.hasField(tag) {
		return nil
	}
	all := readList(r, maxHoldRules, func(r *reader) holdOutcomes {
		return holdOutcomes{uint32(r.count(math.MaxUint32)), uint32(r.count(math.MaxUint32)), uint8(r.count(recentHolds))}
	})
	if len(all) == 0 {
		r.fail("the list of the outcomes of holds is present but empty")
	}
	return all
}

// recordOutcome notes, for each of its rules, that the open reservation r has just been closed or has expired.
func (e *reservationEngine) recordOutcome(r *reservation) {
	for i, rule := range r.rules {
		p := e.m.editPolicy([]byte(rule.policy))
		if !p.isLive() {
			continue
		}
		// expire has counted the reservation under the policies of its estimates.
		isCounted := slices.ContainsFunc(r.holds, func(h hold) bool { return h.policy == p.Name }) ||
			slices.ContainsFunc(r.rules[:i], func(x holdRule) bool { return x.policy == p.Name })
		if r.hasExpired && !isCounted {
			p.Counters.expiredReservations++
		}
		latest, others := holdOutcomes{rule: rule.id}, make([]holdOutcomes, 0, len(p.holdOutcomes)+1)
		for _, x := range p.holdOutcomes {
			if x.rule == rule.id {
				latest = x
			} else {
				others = append(others, x)
			}
		}
		latest.expired, latest.ended = latest.expired<<1, min(latest.ended+1, recentHolds)
		if r.hasExpired {
			latest.expired |= 1
		}
		p.holdOutcomes = append(others[max(0, len(others)+1-maxHoldRules):], latest)
	}
	r.rules = nil
}

// An ExpiringRule is a rule of an Envoy domain whose latest holds have mostly expired instead of being settled.
type ExpiringRule struct {
	Domain, Descriptor, Policy string
	// Expired is how many of the latest Ended holds have expired.
	Expired, Ended int
}

// ExpiringRules returns the rules whose latest holds have mostly expired, by domain. It knows only of the holds under the policies that
// this cluster owns. It only reads.
func (m *Machine) ExpiringRules() (all []ExpiringRule) {
	for name, domain := range cow.Sorted(m.policies) {
		for i := 0; i < len(domain.Rules) && !domain.deleted; i++ {
			r := &domain.Rules[i]
			p := m.lookUpPolicy([]byte(r.Policy))
			if r.Hold == 0 || !p.isLive() {
				continue
			}
			for _, x := range p.holdOutcomes {
				expired := bits.OnesCount32(x.expired)
				if isMostlyExpired := x.ended >= minHoldsToJudge && 2*expired > int(x.ended); isMostlyExpired && x.rule == r.IDIn(name) {
					all = append(all, ExpiringRule{domain.EnvoyDomain(), r.Descriptor.String(), r.Policy, expired, int(x.ended)})
				}
			}
		}
	}
	return all
}
