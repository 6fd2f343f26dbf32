package fsm

import (
	"math"
	"math/bits"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// An Envoy that is not configured to send its second call leaves each of its reservations to expire. To find such a mistake, each policy
// remembers how the latest reservations of the rules that name it have ended.

const (
	// recentOutcomes is the number of outcomes that are kept for a rule, and maxReservingRules the number of rules for a policy.
	recentOutcomes    = 32
	maxReservingRules = 64
	// minOutcomesToJudge is the number of outcomes from which a rule is reported.
	minOutcomesToJudge = 3
)

// A reservingRule is an Envoy rule for which a reservation was made.
type reservingRule struct {
	policy string
	id     uint32 // Part.ReservingRule
}

func appendReservingRule(b []byte, x *reservingRule) []byte {
	return appendNumbers(appendString(b, x.policy), x.id)
}

func (r *reader) reservingRule() reservingRule {
	return reservingRule{r.policyName(), uint32(r.count(math.MaxUint32))}
}

// ruleOutcomes says how the latest reservations of one rule have ended.
type ruleOutcomes struct {
	rule uint32 // Part.ReservingRule
	// expired has one bit for each of the latest ended reservations, which is set if the reservation has expired. The lowest bit is the
	// latest.
	expired uint32
	ended   uint8 // at most recentOutcomes
}

// appendRuleOutcomes appends policyState.ruleOutcomes as an optional field.
func appendRuleOutcomes(b []byte, tag fieldTag, all []ruleOutcomes) []byte {
	if len(all) == 0 {
		return b
	}
	return appendList(appendFlagField(b, tag, true), all, func(b []byte, x *ruleOutcomes) []byte {
		return appendNumbers(b, x.rule, x.expired, uint32(x.ended))
	})
}

func (r *reader) ruleOutcomes(tag fieldTag) []ruleOutcomes {
	if !r.hasField(tag) {
		return nil
	}
	all := readList(r, maxReservingRules, func(r *reader) ruleOutcomes {
		return ruleOutcomes{uint32(r.count(math.MaxUint32)), uint32(r.count(math.MaxUint32)), uint8(r.count(recentOutcomes))}
	})
	if len(all) == 0 {
		r.fail("the list of the outcomes of rules is present but empty")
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
		isCounted := slices.ContainsFunc(r.claims, func(cl claim) bool { return cl.policy == p.Name }) ||
			slices.ContainsFunc(r.rules[:i], func(x reservingRule) bool { return x.policy == p.Name })
		if r.hasExpired && !isCounted {
			p.Counters.expiredReservations++
		}
		latest, others := ruleOutcomes{rule: rule.id}, make([]ruleOutcomes, 0, len(p.ruleOutcomes)+1)
		for _, x := range p.ruleOutcomes {
			if x.rule == rule.id {
				latest = x
			} else {
				others = append(others, x)
			}
		}
		latest.expired, latest.ended = latest.expired<<1, min(latest.ended+1, recentOutcomes)
		if r.hasExpired {
			latest.expired |= 1
		}
		p.ruleOutcomes = append(others[max(0, len(others)+1-maxReservingRules):], latest)
	}
	r.rules = nil
}

// An ExpiringRule is a rule of an Envoy domain whose latest reservations have mostly expired instead of being settled.
type ExpiringRule struct {
	Domain, Descriptor, Policy string
	// Expired is how many of the latest Ended reservations have expired.
	Expired, Ended int
}

// ExpiringRules returns the rules whose latest reservations have mostly expired, by domain. It knows only of the reservations under the
// policies that this cluster owns. It only reads.
func (m *Machine) ExpiringRules() (all []ExpiringRule) {
	for name, domain := range cow.Sorted(m.policies) {
		for i := 0; i < len(domain.Rules) && !domain.deleted; i++ {
			r := &domain.Rules[i]
			p := m.lookUpPolicy([]byte(r.Policy))
			if r.ReserveFor == 0 || !p.isLive() {
				continue
			}
			for _, x := range p.ruleOutcomes {
				expired := bits.OnesCount32(x.expired)
				if isMostlyExpired := x.ended >= minOutcomesToJudge && 2*expired > int(x.ended); isMostlyExpired && x.rule == r.IDIn(name) {
					all = append(all, ExpiringRule{domain.EnvoyDomain(), r.Descriptor.String(), r.Policy, expired, int(x.ended)})
				}
			}
		}
	}
	return all
}
