package policy

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// Overflow says how a policy decides the requests of a new key when it has no room for the key's
// record. A policy file sets it with the key onMaxKeys.
type Overflow uint8

const (
	// Sketch counts such keys together in a count-min sketch, which may deny a request early but
	// never admits too much. A FairShare and a policy that CountsAtOwner treat Sketch like Deny.
	Sketch Overflow = iota
	// Deny denies all requests of such keys.
	Deny
	// Allow admits the requests of such keys without counting them, so they can exceed the limit.
	Allow
)

var overflowNames = []string{Sketch: "sketch", Deny: "deny", Allow: "allow"}

func (o Overflow) String() string {
	if o.known() {
		return overflowNames[o]
	}
	return fmt.Sprintf("Overflow(%d)", uint8(o))
}

func (o Overflow) known() bool { return int(o) < len(overflowNames) }

// ParseOverflow is the inverse of Overflow.String.
func ParseOverflow(name string) (Overflow, error) {
	if i := slices.Index(overflowNames, name); i >= 0 {
		return Overflow(i), nil
	}
	return 0, fmt.Errorf("onMaxKeys: got %.40q, want one of %s", name, strings.Join(overflowNames, ", "))
}

// KeyBound returns MaxKeys, or math.MaxInt if the policy sets none.
func (p *Policy) KeyBound() int { return cmp.Or(p.MaxKeys, math.MaxInt) }

// Overflow returns how the policy really decides the requests of keys for which it has no room. That
// is OnMaxKeys, except that two kinds of policy deny instead of using a sketch. Under a FairShare, a
// tenant's fair share depends on which other tenants are active, and a sketch does not record that. A
// policy that CountsAtOwner promises exact counts, which a sketch overestimates.
func (p *Policy) Overflow() Overflow {
	if (p.Kind == FairShare || p.CountsAtOwner()) && p.OnMaxKeys == Sketch {
		return Deny
	}
	return p.OnMaxKeys
}

// checkOverflow reports an OnMaxKeys that the policy cannot have. Only the parser can tell an explicit Sketch from the default.
func (p *Policy) checkOverflow(c *checker) {
	switch {
	case !p.OnMaxKeys.known():
		c.refuse("onMaxKeys", "%d is unknown", p.OnMaxKeys)
	case p.OnMaxKeys == Allow && p.CountsAtOwner():
		c.refuse("onMaxKeys", "%s", p.overflowProblem())
	}
}

// overflowProblem explains why a policy that CountsAtOwner has only one way to treat the keys beyond maxKeys.
func (p *Policy) overflowProblem() string {
	return fmt.Sprintf("must be deny, because a policy with %s counts every key exactly: remove it", p.settingForExactCounts())
}
