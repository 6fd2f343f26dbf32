package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// A countingMethod encodes how a policy counts its keys: the engine, the strategy or pool, and the period.
// Two policies have the same method if the counts of one mean the same under the other. Limits and time
// zones are not part of it. It is empty for a policy that is deleted or inherited, or that counts no usage.
type countingMethod string

// maxMethodLen bounds the length of a countingMethod, in bytes.
const maxMethodLen = policy.MaxNameLen + 128

// These are the first bytes of counting methods.
const (
	inLedger    = 'l'
	inMeter     = 'm'
	inPool      = 'p'
	inAccount   = 'a'
	inRateState = 'r'
)

// engine returns the first byte of the method, or 0 if it is empty.
func (c countingMethod) engine() byte {
	if c == "" {
		return 0
	}
	return c[0]
}

// methodOf returns the counting method of a policy of this cluster. p is nil for a deleted policy.
func methodOf(p *policy.Policy) countingMethod {
	var b []byte
	switch {
	case p == nil:
		return ""
	case p.Pool != "":
		b = appendString([]byte{inPool}, p.Pool)
	case p.Kind == policy.Meter:
		b = []byte{inMeter}
	case p.Kind == policy.Fair:
		b = appendBool([]byte{inAccount}, p.Sharing.Reference)
	case p.UsesLedger():
		b = []byte{inLedger}
	case p.Rate.Name != "":
		b = appendNumbers(appendString([]byte{inRateState}, string(p.Rate.Name)), p.RatePeriod())
	default:
		return ""
	}
	return countingMethod(appendCadence(b, p.Cadence.Unit()))
}

// method returns the policy's present counting method.
func (p *policyState) method() countingMethod {
	if p.deleted || p.inherited {
		return ""
	}
	return methodOf(&p.Policy)
}

// usageLifetime returns for how many ms usage that is admitted at now can count, and by when it has
// stopped counting. The policy must have a counting method.
func (p *policyState) usageLifetime(now clock.Millis) (period, end clock.Millis) {
	if p.rate == nil {
		w := p.Cadence.At(now)
		return w.End - w.Start, min(p.latestWindowEnd(now), clock.MaxInstant)
	}
	return p.RefillTime(), min(now+p.RefillTime(), clock.MaxInstant)
}

// keepsRateStates reports whether the rate states of a policy stay in use after a change. after is nil for
// a deletion.
func keepsRateStates(before, after *policy.Policy) bool {
	return after != nil && before.Rate.Name != "" && before.Rate.Name == after.Rate.Name
}
