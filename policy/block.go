package policy

import (
	"errors"
	"slices"
)

// A block is the part of a policy file that makes a policy one of a Kind, such
// as twoTier. To add a kind, write its block in a file of its own, add it to
// kinds, and its operations to Serves.
type block struct {
	names []string // its keys in a file
	// read reads the block of a policy that has it under name. It returns what it read,
	// for errors.
	read  func(m section, p *Policy, name string) (what string)
	write func(w *writer, p *Policy)
	// strategy reports one that a policy of this kind cannot have.
	strategy func(p *Policy) error
	// limit reports a wrong Limit or Cadence. nil: they follow from the strategy.
	limit func(p *Policy) error
	// stray reports fields of the block in a policy of another kind. wrong reports what is
	// out of range in a policy of this kind.
	stray func(p *Policy) error
	wrong func(p *Policy) error
}

// kinds has the block of each Kind. A file has none for Plain.
var kinds = [...]block{Plain: {strategy: anyStrategy}, TwoTier: tierBlock, Federated: federatedBlock, Meter: meterBlock, Guarded: guardBlock, Fair: fairBlock, Domain: domainBlock}

// declares returns the block that has a name in a file.
func declares(name string) (block, bool) {
	for _, b := range kinds {
		if slices.Contains(b.names, name) {
			return b, true
		}
	}
	return block{}, false
}

// checkBlocks reports fields of a block that are out of range, or that are set
// although the policy is of another kind.
func (p *Policy) checkBlocks() error {
	var errs []error
	for k, b := range kinds {
		switch {
		case Kind(k) == Plain:
		case Kind(k) == p.Kind:
			errs = append(errs, b.wrong(p))
		default:
			errs = append(errs, b.stray(p))
		}
	}
	return errors.Join(errs...)
}
