package policy

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// These constants bound the rules of one domain.
const (
	MaxRuleBytes       = 4 << 20 // the texts of all rules together
	maxDescriptorBytes = 4 << 10
)

// These constants bound Rule.ReserveFor, in ms. They are the shortest TTL of permits, and the longest of a reservation.
const (
	MinReserveFor escrow.Millis = 1000
	MaxReserveFor escrow.Millis = 3_600_000
)

// ReservationKey is the key of the descriptor in which Envoy's second call returns the reservation that its first call has got.
const ReservationKey = "tkcoord.reservation"

// A Rule says how requests that match a descriptor are limited. At most one of Policy, Deny and
// Unlimited is set. If none is, matching requests are not limited, even if a less specific rule
// also matches.
type Rule struct {
	Descriptor Descriptor
	// Policy names the policy that counts matching requests. The key is built from the request's
	// values; see package server/envoy/descriptor.
	Policy string
	// Plan names a plan of Policy, and Limit is a limit in [1, escrow.MaxCredits]. Either takes the
	// place of the policy's limit for matching requests, unless their key has a record. At most one
	// of the two is set, and only together with Policy.
	Plan  string
	Limit int64
	// Deny, if nonzero, denies all matching requests. Clients see a limit of 0 requests per this
	// period.
	Deny      escrow.Millis
	Unlimited bool
	// Shadow lets requests over the limit pass, as if its policy were in shadow mode.
	Shadow bool
	// Shared makes all values that match the pattern of the last entry share one counter. It also
	// applies to longer rules that extend this one.
	Shared bool
	// Prepaid means that costs are requested in advance, so a denied request is not charged.
	Prepaid bool
	// Postpaid states the default: an explicit cost has been spent, and is charged even if the request is denied. A rule whose
	// policy KeepsDebts must have Prepaid or Postpaid, because the wrong one of them loses money for good.
	Postpaid bool
	// ReserveFor, if it is not 0, makes the request a reservation with this TTL, which is in [MinReserveFor, MaxReserveFor]. The
	// descriptor's cost is an estimate, or a number of permits under a concurrency limit, and Envoy's second call settles the reservation.
	ReserveFor escrow.Millis
	// Refunds makes a descriptor with negative hits give units back to its key.
	Refunds bool
	// QuotaMode makes the rule one of several alternatives: the rules in this mode deny a request
	// only if all of them that apply to the request are over their limits.
	QuotaMode bool
	// Metadata is empty or a JSON object. Envoy receives it while the rule is within its limit.
	Metadata string
	// Name is the limit's name in responses to Envoy.
	Name string
	// Replaces lists the names of rules that do not apply to a request that matches this rule.
	Replaces []string
}

// IsPrepaid reports whether the rule's costs are requested in advance.
func (r *Rule) IsPrepaid() bool { return r.Prepaid || r.ReserveFor != 0 }

// IDIn returns a number that identifies the rule of the named Domain policy in statistics. It is never 0.
func (r *Rule) IDIn(domain string) uint32 {
	return max(1, crc32.ChecksumIEEE([]byte(domain+r.Descriptor.String())))
}

// Equal reports whether two rules are the same.
func (r Rule) Equal(o Rule) bool {
	if !slices.Equal(r.Descriptor, o.Descriptor) || !slices.Equal(r.Replaces, o.Replaces) {
		return false
	}
	o.Descriptor, o.Replaces = r.Descriptor, r.Replaces // DeepEqual tells nil from empty.
	return reflect.DeepEqual(r, o)
}

// ruleOverhead is what a rule counts towards MaxRuleBytes in addition to its texts.
const ruleOverhead = 11

// checkRules returns an error for the first invalid rule of a domain, or if the rules are too large.
func checkRules(rules []Rule) error {
	seen, length := map[string]bool{}, 0
	hasReserveFor, hasQuotaMode := false, false
	for _, r := range rules {
		hasReserveFor, hasQuotaMode = hasReserveFor || r.ReserveFor != 0, hasQuotaMode || r.QuotaMode
		if err := r.check(seen); err != nil {
			return fmt.Errorf("rule %q: %w", clip(r.Descriptor.String()), err)
		}
		length += ruleOverhead + len(r.Descriptor.String()+r.Policy+r.Plan+r.Metadata+r.Name+strings.Join(r.Replaces, ","))
	}
	if hasReserveFor && hasQuotaMode {
		return errors.New("a domain cannot have both reserveFor and quotaMode, because a reservation needs all rules of its request")
	}
	if length > MaxRuleBytes {
		return fmt.Errorf("the rules take %d bytes: at most %d are allowed in one domain", length, MaxRuleBytes)
	}
	return nil
}

// check returns an error if the rule is invalid. seen holds the descriptors of the earlier rules,
// and check adds this rule's descriptor to it.
func (r *Rule) check(seen map[string]bool) error {
	if n := len(r.Descriptor.String()); n > maxDescriptorBytes {
		return fmt.Errorf("the descriptor has %d bytes: at most %d are allowed", n, maxDescriptorBytes)
	}
	if len(r.Descriptor) == 0 {
		return errors.New("the descriptor has no entry")
	}
	id := ""
	for _, e := range r.Descriptor {
		if e.Key == "" {
			return errors.New("an entry has no key")
		}
		id += Escape(e.Joined(), ",") + ","
	}
	again := seen[id]
	seen[id] = true
	switch {
	case again:
		return errors.New("an earlier rule has the same descriptor")
	case r.Policy != "" && r.Deny != 0, r.Unlimited && (r.Policy != "" || r.Deny != 0):
		return errors.New("a rule has at most one of policy, deny and unlimited")
	case r.Deny < 0 || r.Deny > escrow.MaxPeriod:
		return fmt.Errorf("the period of %d ms is outside [1, %d]", r.Deny, escrow.MaxPeriod)
	case r.Plan != "" && r.Limit != 0, r.Policy == "" && (r.Plan != "" || r.Limit != 0):
		return errors.New("a rule has at most one of plan and limit, and only if it has a policy")
	case r.Limit < 0 || r.Limit > int64(escrow.MaxCredits):
		return fmt.Errorf("the limit %d is outside [1, %d]", r.Limit, escrow.MaxCredits)
	case r.Prepaid && r.Postpaid:
		return errors.New("a rule has at most one of prepaid and postpaid")
	case r.ReserveFor != 0 && (r.ReserveFor < MinReserveFor || r.ReserveFor > MaxReserveFor):
		return fmt.Errorf("the reserveFor of %d ms is outside [%d, %d]", r.ReserveFor, MinReserveFor, MaxReserveFor)
	case r.ReserveFor != 0 && (r.Policy == "" || r.Postpaid):
		return errors.New("a rule with reserveFor needs a policy, and cannot be postpaid")
	case r.Descriptor[0].Key == ReservationKey:
		return errors.New("the descriptor " + ReservationKey + " needs no rule")
	case r.Metadata != "" && !isJSONObject(r.Metadata):
		return errors.New("the metadata is not a JSON object")
	case r.Shared && !r.Descriptor[len(r.Descriptor)-1].IsPattern():
		return errors.New("only values with a * can share a limit")
	case !utf8.ValidString(r.Name + " " + r.Plan + " " + strings.Join(r.Replaces, " ")):
		return errors.New("a name is not valid UTF-8")
	case slices.Contains(r.Replaces, ""):
		return errors.New("replaces has an empty name")
	case slices.Contains(r.Replaces, r.Name):
		return errors.New("the rule replaces itself")
	case r.Policy != "":
		return checkName(r.Policy)
	}
	return nil
}

// hasShorterReserveFor reports whether a rule has a reserveFor after a change, and had none or a longer one before it.
func hasShorterReserveFor(before, after []Rule) bool {
	ttls := map[string]escrow.Millis{}
	for _, r := range before {
		ttls[r.Descriptor.String()] = r.ReserveFor
	}
	return slices.ContainsFunc(after, func(r Rule) bool {
		old := ttls[r.Descriptor.String()]
		return r.ReserveFor != 0 && (old == 0 || r.ReserveFor < old)
	})
}

func isJSONObject(text string) bool {
	var fields map[string]any
	return utf8.ValidString(text) && json.Unmarshal([]byte(text), &fields) == nil && fields != nil
}

// orphans returns the names of the policies that were generated for rules that the wanted domains
// no longer have, and that no other rule uses.
func orphans(current, wanted map[string]Policy) map[string]bool {
	gone := map[string]bool{}
	for name := range wanted {
		for _, r := range current[name].Rules {
			if r.HasGeneratedPolicy(name) {
				gone[r.Policy] = true
			}
		}
	}
	keep := func(rules []Rule) {
		for _, r := range rules {
			delete(gone, r.Policy)
		}
	}
	for _, p := range wanted {
		keep(p.Rules)
	}
	for name, p := range current {
		if _, replaced := wanted[name]; !replaced {
			keep(p.Rules)
		}
	}
	return gone
}
