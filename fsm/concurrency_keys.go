package fsm

import (
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// usageOf implements keyCounter.
func (e *concurrencyEngine) usageOf(*policyState, *locatedKey, clock.Millis) KeyUsage {
	return KeyUsage{}
}

// keysInUse implements keyCounter.
func (e *concurrencyEngine) keysInUse(*policyState) iter.Seq[string] {
	return func(func(string) bool) {}
}

// explain implements keyCounter.
func (e *concurrencyEngine) explain(*policyState, *locatedKey, clock.Millis, *KeyStatus) {}

// adjust implements keyCounter.
func (e *concurrencyEngine) adjust(*policyState, *locatedKey, *AdjustKey) (escrow.Credits, *Wait, error) {
	return 0, nil, ErrUnsupported
}

// limitChanged implements keyCounter.
func (e *concurrencyEngine) limitChanged(*policyState, []byte, *keyLimit) {}
