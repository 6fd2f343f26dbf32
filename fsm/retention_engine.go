package fsm

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/strategy"
)

// retentionEngine makes policy changes reversible. A change that gives a policy another counting
// method (see methodOf), or deletes it, restarts the counts of its keys. The engine retains a copy of
// those counts until their windows end, and adds the usage that is admitted under later methods to it.
// If the policy returns to the method, the engine restores the counts. It also says for how long the
// key records and penalties of a deleted policy stay in their tables.
//
// Retained usage only ever lowers what a key may spend, except for its top-ups, which the key had before.
// The engine therefore cannot cause a limit to be exceeded. It does nothing for inherited policies,
// because the root has their counts.
type retentionEngine struct {
	m *Machine // nil in a View

	policies *cow.Table[retainedPolicy] // by policyState.id
	keys     *cow.Table[retainedKey]    // by policyState.id and key
}

func newRetentionEngine(m *Machine) retentionEngine { return retentionEngine{m: m} }

const (
	// maxRetainedMethods bounds the methods that are retained for one policy.
	maxRetainedMethods = 4
	// minRetainedPeriod is the shortest period, in ms, of a method whose counts are retained.
	minRetainedPeriod = 10_000
	// minRecordRetention is for how long at least, in ms, a deleted policy keeps its key records.
	minRecordRetention = 24 * 60 * 60 * 1000
)

// A retainedPolicy lists the earlier counting methods of one policy. All times of the engine are on the
// cluster clock.
type retainedPolicy struct {
	policy uint32 // policyState.id
	// until is when the record expires. It never decreases, and no retainedKey of the policy outlasts it.
	until clock.Millis
	// lastSerial is the highest retainedMethod.serial so far.
	lastSerial uint32
	// methods is in the order in which the policy first left them. It includes the policy's present method
	// if that was restored.
	methods []retainedMethod
}

// A retainedMethod is a counting method to which a policy can return before until without losing usage.
type retainedMethod struct {
	method countingMethod
	// serial identifies the method among those of its policy, and is at least 1.
	serial uint32
	until  clock.Millis
}

// find returns the index in x.methods of a method that is retained at now, or -1. x may be nil.
func (x *retainedPolicy) find(method countingMethod, now clock.Millis) int {
	if x == nil {
		return -1
	}
	return slices.IndexFunc(x.methods, func(r retainedMethod) bool { return r.method == method && now < r.until })
}

// A retainedKey holds the counts of one key under the retained methods of its policy.
type retainedKey struct {
	// until is when the record expires.
	until  clock.Millis
	counts []retainedCount
	// ledger is the ledger of the key whose usage is still being added to counts.
	ledger trackedLedger
	// base is the part of the key's usage in its meter, account or rate state that counts already includes.
	// It is valid before baseEnd.
	base    escrow.Credits
	baseEnd clock.Millis
}

// A retainedCount is the usage of a key under one retainedMethod.
type retainedCount struct {
	serial uint32 // retainedMethod.serial
	keyCount
}

// A keyCount is the usage of a key in a form that does not depend on an engine's table.
type keyCount struct {
	// end is when the usage stops counting.
	end clock.Millis
	// used is the number of units that count, including leased ones. Under a rate strategy, they count in
	// addition to state.
	used, toppedUp escrow.Credits
	// state is cold unless the method is a rate strategy. It is never modified, so copies may share it.
	state strategy.State
}

// count returns the key's count under the method with the given serial, or nil. k may be nil.
func (k *retainedKey) count(serial uint32) *retainedCount {
	for i := 0; k != nil && i < len(k.counts); i++ {
		if k.counts[i].serial == serial {
			return &k.counts[i]
		}
	}
	return nil
}

// ensureCount is like count, but adds an empty count if there is none. It also makes the count end by end.
func (k *retainedKey) ensureCount(x *retainedPolicy, serial uint32, end clock.Millis) *retainedCount {
	if c := k.count(serial); c != nil {
		c.end = min(c.end, end)
		return c
	}
	k.counts = slices.DeleteFunc(k.counts, func(c retainedCount) bool {
		return !slices.ContainsFunc(x.methods, func(r retainedMethod) bool { return r.serial == c.serial })
	})
	k.counts = append(k.counts, retainedCount{serial, keyCount{end: end}})
	return &k.counts[len(k.counts)-1]
}

// addUsage adds n units to the key's counts under all methods of x that are retained at now. n is negative
// if credits were returned or forgiven.
func (k *retainedKey) addUsage(x *retainedPolicy, n escrow.Credits, now clock.Millis) {
	for _, r := range x.methods {
		if n != 0 && now < r.until && r.method.engine() != inPool {
			c := k.ensureCount(x, r.serial, r.until)
			c.used = min(max(0, c.used+n), escrow.MaxCredits)
		}
	}
}

// retainedPolicyTable describes the table of the policies that have something to restore.
var retainedPolicyTable = tableSpec[retainedPolicy]{
	name: "retained policy", record: recordRetainedPolicy, shards: policyShards,
	clone: func(x *retainedPolicy) { x.methods = slices.Clone(x.methods) },
	table: func(s *state) **cow.Table[retainedPolicy] { return &s.retention.policies },
	append: func(b []byte, key string, x *retainedPolicy) []byte {
		b = appendNumbers(appendNumbers(appendString(b, key), x.until), x.lastSerial)
		return appendList(b, x.methods, func(b []byte, r *retainedMethod) []byte {
			return appendNumbers(appendNumbers(appendString(b, string(r.method)), r.serial), r.until)
		})
	},
	read: func(l *loader, r *reader) ([]byte, *retainedPolicy) {
		key, id := l.idKey(r)
		return key, &retainedPolicy{id, r.millis(), r.id(), readList(r, maxRetainedMethods, func(r *reader) retainedMethod {
			return retainedMethod{countingMethod(r.string(maxMethodLen)), r.id(), r.millis()}
		})}
	},
	validate: func(m *Machine, key string, x *retainedPolicy) error {
		isInvalid := func(r retainedMethod) bool {
			return r.method == "" || r.serial == 0 || r.serial > x.lastSerial || r.until > x.until
		}
		if p := m.owner(x.policy); p == nil || p.id != x.policy || len(key) != 4 || slices.ContainsFunc(x.methods, isInvalid) {
			return fmt.Errorf("retained policy %+v is invalid, or the policy does not exist", *x)
		}
		return nil
	},
	expiresAt: func(_ *Machine, x *retainedPolicy) clock.Millis { return x.until },
	beforeRemove: func(m *Machine) func(string, *retainedPolicy) {
		return func(_ string, x *retainedPolicy) { m.retention.dropRecords(x.policy) }
	},
	onRemove:       func(*Machine, *retainedPolicy) {},
	encodedInImage: true,
	hooks: hooks{
		ignoredByIdle: true, rarelyExpires: true, survivesRecovery: true,
		check: func(m *Machine) error { return m.retention.checkDeleted() },
	},
}

// retainedKeyTable describes the table of retained counts. It has at most Settings.MaxBudgets records,
// which do not count against that bound for other tables, so that they never displace a live count.
var retainedKeyTable = tableSpec[retainedKey]{
	name: "retained key", record: recordRetainedKey, shards: budgetShards,
	clone:  func(k *retainedKey) { k.counts = slices.Clone(k.counts) },
	table:  func(s *state) **cow.Table[retainedKey] { return &s.retention.keys },
	append: appendRetainedKey,
	read: func(l *loader, r *reader) ([]byte, *retainedKey) {
		key, _ := l.idKey(r)
		return key, r.retainedKey()
	},
	validate: func(_ *Machine, key string, k *retainedKey) error {
		if slices.ContainsFunc(k.counts, func(c retainedCount) bool { return c.serial == 0 }) {
			return fmt.Errorf("retained key %q has a count without a method", key[4:])
		}
		return nil
	},
	expiresAt:      func(_ *Machine, k *retainedKey) clock.Millis { return k.until },
	onRemove:       func(*Machine, *retainedKey) {},
	encodedInImage: true,
	hooks:          hooks{ignoredByIdle: true, rarelyExpires: true},
}

func appendRetainedKey(b []byte, key string, k *retainedKey) []byte {
	b = appendList(appendNumbers(appendString(b, key), k.until), k.counts, func(b []byte, c *retainedCount) []byte {
		return c.state.Append(appendNumbers(appendNumbers(appendNumbers(b, c.serial), c.end), c.used, c.toppedUp))
	})
	b = appendNumbers(appendNumbers(appendNumbers(b, k.ledger.id), k.ledger.counted), k.ledger.leasedFrom)
	return appendNumbers(appendNumbers(b, k.base), k.baseEnd)
}

func (r *reader) retainedKey() *retainedKey {
	return &retainedKey{
		until: r.millis(), counts: readList(r, maxRetainedMethods, (*reader).retainedCount),
		ledger: trackedLedger{clock.Millis(r.count(math.MaxInt64)), r.credits(), r.id()}, base: r.credits(), baseEnd: r.millis(),
	}
}

func (r *reader) retainedCount() retainedCount {
	c := retainedCount{r.id(), keyCount{end: r.millis(), used: r.credits(), toppedUp: r.credits()}}
	if r.err == nil {
		var err error
		c.state, r.buf, err = strategy.Decode(r.buf)
		r.failOn(err)
	}
	return c
}

// retained returns the record of a policy for reading, or nil if it has none at now. It may run
// concurrently with itself.
func (e *retentionEngine) retained(p *policyState, now clock.Millis) *retainedPolicy {
	if x := e.stored(p); x != nil && now < x.until {
		return x
	}
	return nil
}

// stored is like retained, but also returns a record that has expired and awaits the sweep.
func (e *retentionEngine) stored(p *policyState) *retainedPolicy {
	if e.policies.Len() == 0 {
		return nil
	}
	var buf [4]byte
	return e.policies.Get(appendTableKey(buf[:0], p.id, ""))
}

// dropRecords removes the key records and penalties of a deleted policy whose retainedPolicy has expired. In the
// same pass it removes those of all other such policies, because policies that were deleted together expire together.
func (e *retentionEngine) dropRecords(policyID uint32) {
	if p := e.m.owner(policyID); !p.deleted || p.keyRecords+e.m.penalties.count(p) == 0 {
		return
	}
	var deleted []string
	for name, p := range e.m.policies.Sorted() {
		if p.deleted {
			deleted = append(deleted, name)
		}
	}
	dropUnusedRecords(e.m, deleted)
}

// checkDeleted returns an error if nothing would remove the key records or penalties of a deleted policy.
func (e *retentionEngine) checkDeleted() error {
	var errs []error
	for name, p := range e.m.policies.Sorted() {
		if p.deleted && p.keyRecords+e.m.penalties.count(p) > 0 && e.stored(p) == nil {
			errs = append(errs, fmt.Errorf("the deleted policy %q has key records or penalties, and is not retained", name))
		}
	}
	return errors.Join(errs...)
}

// keyOf returns the record of a key for reading, or nil if it has none at now. It may run concurrently
// with itself.
func (e *retentionEngine) keyOf(p *policyState, key []byte, now clock.Millis) *retainedKey {
	if k := e.keys.Get(newTableKey(p.id, key)); k != nil && now < k.until {
		return k
	}
	return nil
}

// editKey returns the record of a key for writing. x is the record of its policy. If the key has no record,
// editKey adds one, unless the table already has maxKeys records, in which case it returns nil.
func (e *retentionEngine) editKey(x *retainedPolicy, key []byte, maxKeys int) *retainedKey {
	tableKey := newTableKey(x.policy, key)
	at := e.keys.Locate(tableKey)
	k := e.keys.EditAt(at, tableKey)
	switch {
	case k == nil && e.keys.Len() >= maxKeys:
		return nil
	case k == nil:
		k = e.keys.PutAt(at, tableKey, &retainedKey{}, x.until)
	case e.m.now >= k.until:
		*k = retainedKey{}
	}
	k.until = x.until
	return k
}

// applyRecovery forgets the retained methods. The recovery has dropped their counts, whose times refer to the
// old cluster clock; see also openCarriedLedgers. Deleted policies keep their key records.
func (e *retentionEngine) applyRecovery() {
	e.policies.EditAll(func(x *retainedPolicy) { x.methods = nil })
}

// retainsCounts reports whether keys of p may have counts from an earlier counting method.
func (e *retentionEngine) retainsCounts(p *policyState) bool {
	return e.policies.Get(newTableKey(p.id, "")) != nil
}
