package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// A reference is the caller's name for one operation on a key, such as the ID of a payment. An idempotency key covers the
// retries of one call for a minute. A reference covers a business event, which its sender may repeat for days.
//
// A command calls findReference, then checkReferenceRoom before it changes anything, and rememberReference once it has
// succeeded. References belong to the policy, never to one of its further windows, and are dropped with its key records.

// MaxReferenceLen bounds a reference, in bytes.
const MaxReferenceLen = 255

const (
	// referenceTTL is for how many ms a reference is remembered at least.
	referenceTTL clock.Millis = 35 * 24 * 60 * 60 * 1000
	// balanceReferenceTTL, which is two years, replaces referenceTTL where an operation can change a balance. Chargebacks and
	// replays of old events arrive months late.
	balanceReferenceTTL clock.Millis = 731 * 24 * 60 * 60 * 1000
)

// A referenceKind is a kind of operation. Each kind has its own references. Snapshots store the numbers.
type referenceKind uint8

const (
	topUpReference referenceKind = iota
	refundReference
	numReferenceKinds
)

// A referenceID identifies a reference within its policy.
type referenceID struct {
	kind      referenceKind
	key, name string
}

// A storedReference is what the cluster remembers of an operation. Its times are on the cluster clock.
type storedReference struct {
	referenceID
	referenceOutcome
	policy               uint32 // policyState.recordsID
	version              versionStamp
	createdAt, expiresAt clock.Millis
	// caller is the caller of a refund, and is empty for the other kinds.
	caller bound.Owner
}

// A referenceOutcome has the request and the result of a top-up or a refund. It is zero for other operations.
type referenceOutcome struct {
	// amount is the requested number of units, and window is the name of the requested further window, or "".
	amount escrow.Credits
	window string
	// moved, toBalance and windowEnded are the Adjusted of a refund, or of the revocation of a top-up.
	moved, toBalance escrow.Credits
	windowEnded      bool
	// correctedEnd is Adjusted.CorrectedPeriodEnd of a refund.
	correctedEnd clock.Millis
	// ledger is the ledger that a top-up was added to, and revokedAt is when the top-up was revoked, or 0.
	ledger    ledgerID
	revokedAt clock.Millis
}

// checkReference returns an error unless name is a valid reference or "".
func checkReference(name string) error {
	if len(name) > MaxReferenceLen || !isPrintable(name) {
		return fieldError("reference", abbreviate(name), "at most %d bytes of UTF-8 without control characters", MaxReferenceLen)
	}
	return nil
}

// tableKey returns the table key of the reference under the policy with the given recordsID. It is unambiguous, because
// a name contains no zero byte.
func (id referenceID) tableKey(recordsID uint32) []byte {
	b := binary.BigEndian.AppendUint32(make([]byte, 0, 6+len(id.key)+len(id.name)), recordsID)
	return append(append(append(append(b, byte(id.kind)), id.key...), 0), id.name...)
}

// referenceTable describes the table of references.
var referenceTable = tableSpec[storedReference]{
	name: "reference", record: recordReference, shards: budgetShards,
	table: func(s *state) **cow.Table[storedReference] { return &s.keys.references },
	append: func(b []byte, _ string, x *storedReference) []byte {
		b = appendString(appendString(appendNumbers(b, int64(x.policy), int64(x.kind)), x.key), x.name)
		b = appendNumbers(appendNumbers(b, x.version), x.createdAt, x.expiresAt)
		b = appendBool(appendString(appendNumbers(b, x.amount, x.moved, x.toBalance), x.window), x.windowEnded)
		return appendCaller(appendNumbers(appendNumbers(b, int64(x.ledger.count)), x.ledger.start, x.revokedAt, x.correctedEnd), x.caller)
	},
	read: func(_ *loader, r *reader) ([]byte, *storedReference) {
		x := &storedReference{
			policy:      uint32(r.count(math.MaxUint32)),
			referenceID: referenceID{referenceKind(r.count(uint64(numReferenceKinds - 1))), string(r.key()), r.string(MaxReferenceLen)},
			version:     r.versionStamp(), createdAt: r.millis(), expiresAt: r.millis(),
			referenceOutcome: referenceOutcome{
				amount: r.credits(), moved: r.credits(), toBalance: r.credits(), window: r.policyName(), windowEnded: r.bool(),
				ledger: ledgerID{uint32(r.count(math.MaxUint32)), r.millis()}, revokedAt: r.millis(), correctedEnd: r.millis(),
			},
			caller: r.caller(),
		}
		return x.tableKey(x.policy), x
	},
	verifiesAlone: true,
	validate: func(m *Machine, _ string, x *storedReference) error {
		if !m.keys.isRecordsID(x.policy) || x.name == "" {
			return fmt.Errorf("a reference of key %q is empty, or %d is not the ID of a policy", x.key, x.policy)
		}
		return checkReference(x.name)
	},
	size:        (*storedReference).size,
	attribution: (*storedReference).attribution,
	expiresAt: func(m *Machine, x *storedReference) clock.Millis {
		if p := m.keys.policyOfReference(x); p != nil {
			return p.recordExpiry(x.expiresAt)
		}
		return 0
	},
	onRemove: func(m *Machine, x *storedReference) { m.keys.countReference(x, -1) },
	hooks: hooks{
		ignoredByIdle: true, rarelyExpires: true, expiresWithPolicy: true, survivesRecovery: true,
		rebuild: func(m *Machine) { m.keys.recountReferences() },
		check:   func(m *Machine) error { return m.keys.checkReferenceCounts() },
	},
}

// attribution implements tableSpec.attribution. The references of refunds count against their caller, so that an application that makes
// many of them takes no room from the policy's keys, and cannot keep a billing system from recording payments.
func (x *storedReference) attribution() attribution {
	if x.kind == refundReference {
		return attributeToCaller(x.caller)
	}
	return attributeToID(x.policy)
}

// policyOfReference returns the policy of a reference for reading, or nil if the policy has dropped the reference.
func (e *keyEngine) policyOfReference(x *storedReference) *policyState {
	if p := e.m.owner(x.policy); p != nil && x.isKeptBy(p) {
		return p
	}
	return nil
}

func (x *storedReference) isKeptBy(p *policyState) bool {
	return x.policy == p.recordsID && x.version >= p.recordsFrom
}

// findReference returns a reference of the policy for reading, or nil if it is not remembered. It may run concurrently with itself.
func (e *keyEngine) findReference(p *policyState, id referenceID) *storedReference {
	x := cow.Get(e.references, id.tableKey(p.recordsID))
	if x == nil {
		return nil
	}
	if !x.isKeptBy(p) || e.m.now >= x.expiresAt { // The sweep has not removed the reference yet.
		return nil
	}
	return x
}

// bytes returns about how much room the reference needs.
func (id referenceID) bytes() int {
	return referenceBytes + len(id.key) + len(id.name) + tableKeyBytes(len(id.key)+len(id.name))
}

// checkReferenceRoom returns an error that wraps ErrExhausted unless there is room for a new reference of the policy p.
func (e *keyEngine) checkReferenceRoom(p *policyState, id referenceID) error {
	if id.kind == refundReference {
		return e.m.bounds.checkRoomInReserve(recordReference, id.bytes())
	}
	return e.m.bounds.checkRoomOfPolicy(p.Name, forOperator, id.bytes())
}

// rememberReference stores a reference, or replaces its outcome. p must be writable. windowEnd is the end of the window that the
// operation has changed, on the cluster clock, or 0. The reference is remembered until then, and for at least referenceTTL or
// balanceReferenceTTL from now.
func (e *keyEngine) rememberReference(p *policyState, id referenceID, outcome referenceOutcome, windowEnd clock.Millis) {
	ttl := referenceTTL
	if p.KeepsDebts() {
		ttl = balanceReferenceTTL
	}
	x := &storedReference{
		referenceID: id, referenceOutcome: outcome, policy: e.m.ensureRecordsID(p), version: e.m.currentVersion(),
		createdAt: e.m.now, expiresAt: max(hideNoEnd(windowEnd), e.m.after(ttl)),
	}
	if id.kind == refundReference {
		x.caller = e.m.bounds.currentCaller()
	}
	if old := e.findReference(p, id); old != nil {
		x.createdAt, x.expiresAt = old.createdAt, max(x.expiresAt, old.expiresAt)
	}
	tableKey := id.tableKey(x.policy)
	if old := cow.Get(e.references, tableKey); old != nil {
		e.countReference(old, -1)
	}
	cow.PutAt(e.references, cow.Locate(e.references, tableKey), tableKey, x, x.expiresAt)
	e.countReference(x, 1)
}

// recoverReferences makes each top-up refer to the ledger in which a recovery has kept it.
func (e *keyEngine) recoverReferences(successorOf func(key string, id ledgerID) ledgerID) {
	cow.EditAll(e.references, func(x *storedReference) { x.ledger = successorOf(x.key, x.ledger) })
}

// countReference is like keyEngine.count for a reference.
func (e *keyEngine) countReference(x *storedReference, n int) {
	if p := e.m.editPolicy([]byte(e.m.names[x.policy])); p != nil && x.isKeptBy(p) {
		p.references += n
	}
}

// recountReferences rebuilds the derived state from the references.
func (e *keyEngine) recountReferences() {
	cow.EditIf(e.m.policies, func(p *policyState) bool { return p.references != 0 }, func(p *policyState) { p.references = 0 })
	for _, x := range cow.All(e.references) {
		e.countReference(x, 1)
	}
}

// checkReferenceCounts returns an error if the references of a policy are counted wrongly.
func (e *keyEngine) checkReferenceCounts() error {
	found := make(map[uint32]int)
	for _, x := range cow.All(e.references) {
		if e.policyOfReference(x) != nil {
			found[x.policy]++
		}
	}
	var errs []error
	for name, p := range cow.Sorted(e.m.policies) {
		if p.references != found[p.recordsID] {
			errs = append(errs, fmt.Errorf("policy %q counts %d references and has %d", name, p.references, found[p.recordsID]))
		}
	}
	return errors.Join(errs...)
}
