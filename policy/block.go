package policy

import (
	"errors"
	"slices"
)

// A block describes the section of a policy, such as twoTier, that selects the policy's Kind. To
// add a kind, define its block in a new file, add it to kinds, kindNames and blocks, and add the
// kind's operations to Policy.Serves.
type block struct {
	names []string // the keys that introduce the block in a policy file
	// read parses the block, which the policy declares under the key name, into p. It returns a
	// description of the policy for use in error messages.
	read func(m section, p *Policy, name string) (what string)
	// write adds the block's keys, with the values of p, to w.
	write func(w *writer, p *Policy)
	// checkStrategy returns an error if p has a strategy that this kind does not allow.
	checkStrategy func(p *Policy) error
	// checkLimit returns an error if Limit or Cadence is invalid. If checkLimit is nil, the
	// strategy determines how they are checked.
	checkLimit func(p *Policy) error
	// checkUnset is called for policies of other kinds, and returns an error if any of this block's
	// fields are set. checkFields is called for policies of this kind, and returns an error if any
	// of the fields are out of range. Both are nil if the block has no fields of its own.
	checkUnset  func(p *Policy) error
	checkFields func(p *Policy) error
}

// kinds holds the block of each Kind. A Plain policy has no block in its file.
var kinds = [...]block{
	Plain:     {checkStrategy: checkKnownStrategy},
	TwoTier:   tierBlock,
	Federated: federatedBlock,
	Meter:     meterBlock,
	Guarded:   guardBlock,
	Fair:      fairBlock,
	Domain:    domainBlock,
}

// blockNamed returns the block that the given key introduces in a policy file.
func blockNamed(name string) (block, bool) {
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
		case b.checkFields == nil:
		case Kind(k) == p.Kind:
			errs = append(errs, b.checkFields(p))
		default:
			errs = append(errs, b.checkUnset(p))
		}
	}
	return errors.Join(errs...)
}
