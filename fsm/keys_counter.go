package fsm

import (
	"encoding/binary"
	"fmt"
	"iter"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// A keyCounter is an engine that keeps the counts of keys. Keys uses it to describe and to
// correct one key. The policy always belongs to this cluster, and all times are on the cluster clock.
//
// usageOf, keysInUse and describe also run on a View; see Machine.indexForStatus. They and holdersOf
// must use no scratch memory, because they may run concurrently with each other.
type keyCounter interface {
	// usageOf returns the usage of a key at now, under the limit that k requests. It ignores a block.
	usageOf(p *policyState, k *resolvedKey, now clock.Millis) KeyUsage
	// keysInUse yields each key that may have usage once, in any order.
	keysInUse(p *policyState) iter.Seq[string]
	// describe adds to s whatever only the counter knows.
	describe(p *policyState, k *resolvedKey, now clock.Millis, s *KeyStatus)
	// holdersOf lists the holders of a key at now, in any order.
	holdersOf(p *policyState, key []byte, now clock.Millis) []KeyHolder
	// adjust executes c, and returns the number of units that it added or gave back. It changes no count if
	// it returns a Wait or an error. reserved is how many of the key's units belong to open reservations.
	adjust(p *policyState, k *resolvedKey, c *AdjustKey, reserved escrow.Credits) (escrow.Credits, *Wait, error)
	// limitChanged is called after the size in the key's record has changed, or the key was blocked or
	// unblocked. It recalls whatever holders have of the key. before is the key's limit before the change.
	limitChanged(p *policyState, key []byte, before *keyLimit)
}

// keyCounterOf returns the engine that counts the keys of a policy for which CountsKeys is true.
func (m *Machine) keyCounterOf(p *policyState) keyCounter {
	if p.hasCounter() {
		return m.counterOf(p)
	}
	return &m.concurrency
}

// hasCounter reports whether the policy has a limit that a counter counts.
func (p *policyState) hasCounter() bool {
	return p.hasLedgers || p.Kind == policy.FairShare || p.rate != nil
}

// checkCountsKeys returns an error unless the named policy, p, exists, counts keys, and belongs to this
// cluster. p is nil if no policy has the name.
func checkCountsKeys(p *policyState, name string) error {
	switch {
	case p == nil || p.deleted:
		return unknownPolicy([]byte(name))
	case p.FallbackOf != "": // A region derives such a policy for itself, and no caller may name it.
		return unknownPolicy([]byte(name))
	case p.WindowOf != "":
		const want = "the policy %q, which covers all of its windows; give %q as the window of a limit or a top-up"
		return fieldError("policy", name, want, p.WindowOf, p.windowName())
	case !p.CountsKeys():
		return fmt.Errorf("policy: %q does not count keys separately, so operations on one key are %w", name, ErrUnsupported)
	case p.inherited:
		return p.forwardError()
	}
	return nil
}

// keysWithID yields the keys of a table that begin with a policy-owned ID, without that ID.
func keysWithID[V any](t *cow.Table[V], id uint32) iter.Seq[string] {
	prefix := string(binary.BigEndian.AppendUint32(nil, id))
	return func(yield func(string) bool) {
		for key := range cow.All(t) {
			if key[:4] == prefix && !yield(key[4:]) {
				return
			}
		}
	}
}

// keyLists holds keys by the policy-owned ID with which their table keys begin.
type keyLists map[uint32][]string

// collectKeys appends the keys of a table, without their IDs, to the lists that into already has.
func collectKeys[V any](t *cow.Table[V], into keyLists) {
	for key := range cow.All(t) {
		id := binary.BigEndian.Uint32([]byte(key[:4]))
		if list, wanted := into[id]; wanted {
			into[id] = append(list, key[4:])
		}
	}
}
