package policy

import (
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// Bounds of Weights.
const (
	MaxWeights     = 1000     // the number of tenant names and patterns
	MaxWeightBytes = 64 << 10 // the length of a Weights value
	maxTenantLen   = 1024     // bytes
)

// Weights holds the weights of a Fair policy's tenants, encoded as a string so that policies are
// comparable. Each line has a weight in thousandths, a space and a name. The lines are sorted by
// name, without duplicates. A name that ends in * is a pattern that matches every tenant with that
// prefix.
type Weights string

// WeightsOf encodes a map from tenant names and patterns to weights.
func WeightsOf(by map[string]fair.Weight) Weights {
	names := make([]string, 0, len(by))
	for name := range by {
		names = append(names, name)
	}
	slices.Sort(names)
	var b strings.Builder
	for _, name := range names {
		fmt.Fprintf(&b, "%d %s\n", by[name], name)
	}
	return Weights(b.String())
}

// All yields each name or pattern with its weight, in order. A malformed line yields the weight 0.
func (w Weights) All() iter.Seq2[string, fair.Weight] {
	return func(yield func(string, fair.Weight) bool) {
		for line := range strings.Lines(string(w)) {
			number, name, _ := strings.Cut(strings.TrimSuffix(line, "\n"), " ")
			n, err := strconv.ParseUint(number, 10, 32)
			if err != nil {
				n = 0
			}
			if !yield(name, fair.Weight(n)) {
				return
			}
		}
	}
}

func (w Weights) validate() error {
	if len(w) > MaxWeightBytes {
		return fmt.Errorf("weights have %d bytes, at most %d are allowed", len(w), MaxWeightBytes)
	}
	by := map[string]fair.Weight{}
	for name, x := range w.All() {
		if x < 1 || x > fair.MaxWeight {
			return fmt.Errorf("the weight of %.40q is outside [0.001, %d]", name, fair.MaxWeight/fair.One)
		}
		if err := checkTenant(name); err != nil {
			return err
		}
		by[name] = x
	}
	switch {
	case len(by) > MaxWeights:
		return fmt.Errorf("%d tenants have weights, at most %d are allowed: use patterns", len(by), MaxWeights)
	case WeightsOf(by) != w:
		return fmt.Errorf("weights are not in order: %.40q", string(w))
	}
	return nil
}

// checkTenant returns an error if name is not a valid tenant name or pattern.
func checkTenant(name string) error {
	switch {
	case !isPrintable(name, maxTenantLen):
		return fmt.Errorf("weight of %.40q: a tenant or pattern has 1 to %d bytes of UTF-8 without control characters",
			name, maxTenantLen)
	case IsPattern(name) && len(name) > escrow.KeyPrefixLen+1:
		return fmt.Errorf("weight of %.40q: a pattern has at most %d bytes before its *, because the rest of a long key is hashed",
			name, escrow.KeyPrefixLen)
	case isReservedKey(name):
		return fmt.Errorf("weight of %q: the name is reserved in the ThrottleKit contract", name)
	}
	return nil
}

// String formats the weights as in a policy file, for example {gold: 3, "eu-*": 0.5}.
func (w Weights) String() string {
	var b strings.Builder
	for name, x := range w.All() {
		if b.Len() > 0 {
			b.WriteString(", ")
		}
		b.WriteString(formatKey(name) + ": " + formatNumber(float64(x)/float64(fair.One)))
	}
	return "{" + b.String() + "}"
}

// IsPattern reports whether name ends in *, and so matches every tenant with that prefix.
func IsPattern(name string) bool { return strings.HasSuffix(name, "*") }
