package fsm

import (
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// boundEngine keeps the state within Settings.MaxStateBytes, the state budget. This file counts the bytes of the records,
// bounds_room.go divides the budget, and bounds_view.go reports its use. docs/decisions/state-budget.md gives the reasons.
//
// No engine counts its records itself. Each table estimates the size of a record (tableSpec.size) and says whom the record is
// charged to (tableSpec.charge). The table reports a record when it is added or removed, and a record that has grown or shrunk
// in place when the command ends. An engine only asks for room before it creates a record or lets one grow.
//
// All fields but m are derived from the records, or are scratch memory.
type boundEngine struct {
	m *Machine // nil in a View

	meter cow.Meter

	// bytesOfKind is the size of the records of each table, by tableSpec.record.
	bytesOfKind [numRecordKinds]int

	// accounts has the sums over the records that are charged to policies. No account is empty.
	accounts map[accountID]*policyAccount
	claims   policyClaims
	// claimedFor has the values from which the claims were last computed anew.
	claimedFor claimInputs

	// reserve has the records that are charged to callers, and ended has those of them that may be dropped early.
	reserve, ended callerUsage

	// caller is the caller of the current command, and reached is the last refusal during it.
	caller  bound.Owner
	reached *bound.Error
	// isOperatorChange is true if the current command may use the room that is kept for operators.
	isOperatorChange bool
}

func newBoundEngine(m *Machine) boundEngine {
	return boundEngine{m: m, accounts: make(map[accountID]*policyAccount), claims: policyClaims{byPolicy: make(map[string]bytesByPurpose)}}
}

// A statePart is a part of the state budget.
type statePart uint8

const (
	// partPolicies has the records of keys, which all callers of a policy share.
	partPolicies statePart = iota
	// partReserve has the records that belong to one caller, such as sessions and reservations.
	partReserve
	// partEnded has what the cluster remembers of ended reservations and released tickets.
	partEnded
	partSketches
)

// A charge says against whom a record counts. It must not change while the record is stored, except through cow.Put.
type charge struct {
	part statePart
	// account is set in partPolicies, and caller in partReserve and partEnded.
	account accountID
	caller  bound.Owner
}

// An accountID is a policy-owned ID (see policyState.ids), or the name of a policy for the tables whose keys have that name.
type accountID struct {
	id   uint32
	name string
}

func chargeToID(id uint32) charge         { return charge{account: accountID{id: id}} }
func chargeToName(name string) charge     { return charge{account: accountID{name: name}} }
func chargeToCaller(c bound.Owner) charge { return charge{part: partReserve, caller: c} }

// A policyAccount has the sums over the records with one accountID.
type policyAccount struct {
	// bytes is the size of all records, and periodBytes is that of the previous periods among them.
	bytes, periodBytes int
	// operatorBytes is the size of the records for the purpose forOperator. baseBytes is the most of the other records that counts for
	// the purpose forNewKey; see baseSizeOf.
	operatorBytes, baseBytes int
	budgets, keyRecords      keyTally
	// delegations is the number of delegations at a root, or of held keys at a home.
	delegations int

	// policy is the name of the policy to which the records belong, or "" if the records are orphans. keepsPeriods is
	// policyState.keepsPeriods. Both are set by boundEngine.attribute.
	policy       string
	keepsPeriods bool
	// claim is the result of boundEngine.claimOf.
	claim bytesByPurpose
}

// A keyTally counts records, and the bytes of their table keys.
type keyTally struct{ records, keyBytes int }

func (t *keyTally) add(records, keyLen int) {
	t.records += records
	t.keyBytes += records * keyLen
}

// policyClaims has the bytes that each policy takes of partPolicies.
type policyClaims struct {
	// byPolicy has no zero values. The claim of orphans has the key "".
	byPolicy map[string]bytesByPurpose
	// shares has the guaranteed shares of each policy.
	shares bytesByPurpose
	// total is the sum of all claims, and excess is the sum of the amounts by which they exceed their shares.
	total, excess int
}

// replace changes a part of the claim of a policy from before to after.
func (c *policyClaims) replace(policy string, before, after bytesByPurpose) {
	if before == after {
		return
	}
	held := c.byPolicy[policy]
	for use, share := range c.shares {
		n := after[use] - before[use]
		c.total += n
		c.excess += max(0, held[use]+n-share) - max(0, held[use]-share)
		held[use] += n
	}
	if held == (bytesByPurpose{}) {
		delete(c.byPolicy, policy)
	} else {
		c.byPolicy[policy] = held
	}
}

// claimInputs change whenever the guaranteed share, the owner of an account or the windows of a policy may have changed.
type claimInputs struct {
	policyVersion    uint64
	policies, budget int
}

// callerUsage has the bytes that each caller holds of one part of the budget, in total and for each kind of record.
type callerUsage struct {
	all    bound.Usage
	byKind map[byte]*bound.Usage
}

func (u *callerUsage) add(kind byte, caller bound.Owner, n int) {
	if u.byKind[kind] == nil {
		if u.byKind == nil {
			u.byKind = make(map[byte]*bound.Usage)
		}
		u.byKind[kind] = new(bound.Usage)
	}
	u.all.Add(caller, n)
	u.byKind[kind].Add(caller, n)
}

// equal reports whether all callers hold the same bytes in u and in v.
func (u *callerUsage) equal(v *callerUsage) bool {
	for kind, held := range u.byKind { // any order: each difference gives the same result
		other := v.byKind[kind]
		if other == nil && held.Used() != 0 || other != nil && !held.Equal(other) {
			return false
		}
	}
	return u.all.Equal(&v.all)
}

// count adds the given bytes and records, which may be negative, to the sums. kind is the tableSpec.record of their table, and
// keyLen is the length of their table key.
func (e *boundEngine) count(kind byte, c charge, keyLen, bytes, records int) {
	e.bytesOfKind[kind] += bytes
	switch c.part {
	case partPolicies:
		e.countForPolicy(kind, c.account, keyLen, bytes, records)
	case partReserve:
		e.reserve.add(kind, c.caller, bytes)
	case partEnded:
		e.ended.add(kind, c.caller, bytes)
	case partSketches: // The sketch engine divides this part itself.
	}
}

func (e *boundEngine) countForPolicy(kind byte, id accountID, keyLen, bytes, records int) {
	a := e.accounts[id]
	if a == nil {
		a, id.name = new(policyAccount), strings.Clone(id.name)
		e.accounts[id] = a
		e.attribute(id, a)
	}
	a.bytes += bytes
	switch base, canGrow := baseSizeOf(kind, keyLen); {
	case kind == recordKeyRecord || kind == recordReference:
		a.operatorBytes += bytes
	case canGrow:
		a.baseBytes += records * base
	default:
		a.baseBytes += bytes
	}
	switch kind {
	case recordBudget:
		a.budgets.add(records, keyLen)
	case recordKeyRecord:
		a.keyRecords.add(records, keyLen)
	case recordPeriod:
		a.periodBytes += bytes
	case recordDelegation, recordHeldKey:
		a.delegations += records
	}
	e.updateClaim(a)
	if a.bytes == 0 {
		delete(e.accounts, id)
	}
}

// attribute finds the policy of an account. The account must not be counted in e.claims yet.
func (e *boundEngine) attribute(id accountID, a *policyAccount) {
	a.policy, a.keepsPeriods, a.claim = id.name, false, bytesByPurpose{}
	if p := e.m.owner(id.id); p != nil {
		a.policy, a.keepsPeriods = p.Name, p.keepsPeriods()
	}
}

// updateClaim must be called after the sums of an account have changed.
func (e *boundEngine) updateClaim(a *policyAccount) {
	claim := e.claimOf(a)
	e.claims.replace(a.policy, a.claim, claim)
	a.claim = claim
}

// claimOf returns the size of the records in an account, plus that of the records that they can cause later, and for which nobody can
// then be refused.
func (e *boundEngine) claimOf(a *policyAccount) bytesByPurpose {
	ofCounts := a.bytes - a.operatorBytes
	claim := bytesByPurpose{forNewKey: min(ofCounts, a.baseBytes), forKnownKey: max(0, ofCounts-a.baseBytes), forOperator: a.operatorBytes}
	if a.keepsPeriods {
		// Each budget becomes a previous period when its window ends, and then replaces the previous period that is stored now.
		claim[forNewKey] += max(0, a.budgets.records*periodBytes+tableKeyBytes(a.budgets.keyBytes)-a.periodBytes)
	}
	if a.keyRecords.records == 0 {
		return claim
	}
	if p := e.m.lookUpPolicy([]byte(a.policy)); p != nil {
		// A key with a record always has room for its counts. The account does not know which keys have their counts already.
		claim[forOperator] += a.keyRecords.records * e.bytesOfCounts(p, a.keyRecords.keyBytes/a.keyRecords.records)
	}
	return claim
}

// bytesOfCounts returns the room that a key needs under the policy p and its further windows. keyLen includes the policy's ID.
func (e *boundEngine) bytesOfCounts(p *policyState, keyLen int) int {
	bytes := p.bytesOfCount(keyLen)
	for _, window := range p.windowsOf(e.m.lookUpPolicy) {
		bytes += window.bytesOfCount(keyLen)
	}
	return bytes
}

// tableMeter returns the meter of all tables.
func (e *boundEngine) tableMeter() *cow.Meter { return &e.meter }

// measure counts the records whose size has changed in place, and follows changes of the policies and the settings. No pointer
// to a record may be written through afterwards.
func (e *boundEngine) measure() {
	e.meter.Measure()
	if e.claimedFor != e.currentInputs() {
		e.recomputeClaims()
	}
}

// measureLoaded is like measure, for a machine whose policies and records have just been loaded.
func (e *boundEngine) measureLoaded() {
	e.meter.Measure()
	e.recomputeClaims()
}

func (e *boundEngine) currentInputs() claimInputs {
	return claimInputs{e.m.policyVersion, e.m.policies.Len(), e.m.settings.MaxStateBytes}
}

// recomputeClaims computes the claims anew from the accounts.
func (e *boundEngine) recomputeClaims() {
	e.claimedFor = e.currentInputs()
	clear(e.claims.byPolicy)
	e.claims = policyClaims{byPolicy: e.claims.byPolicy}
	for use, part := range partsByPurpose {
		e.claims.shares[use] = e.percent(part.guaranteed) / max(1, e.m.policies.Len())
	}
	for id, a := range e.accounts { // any order: the results are sums
		e.attribute(id, a)
		e.updateClaim(a)
	}
}

// currentCaller returns the caller of the command that is being executed.
func (e *boundEngine) currentCaller() bound.Owner { return e.caller }

// beginOperatorChange lets the rest of the current command use the room that is kept for operators.
func (e *boundEngine) beginOperatorChange() { e.isOperatorChange = true }

// endCommand must be called after each command. It returns the command's last refusal, or nil.
func (e *boundEngine) endCommand() *bound.Error {
	e.measure()
	reached := e.reached
	e.reached, e.isOperatorChange = nil, false
	return reached
}

// delegationsOf returns how many records of delegated keys the named policy has, at a root or at a home.
func (e *boundEngine) delegationsOf(policy string) int {
	if a := e.accounts[accountID{name: policy}]; a != nil {
		return a.delegations
	}
	return 0
}

// bytesOfLedgers returns the size of all records that have holders.
func (e *boundEngine) bytesOfLedgers() int {
	return e.bytesOfKind[recordBudget] + e.bytesOfKind[recordPendingKey] + e.bytesOfKind[recordEscrow]
}

// forView returns the engine of a View, which knows the room of the policies.
func (e *boundEngine) forView() boundEngine {
	claims := e.claims
	claims.byPolicy = maps.Clone(claims.byPolicy)
	return boundEngine{claims: claims}
}

// shareClaims makes e use the claims of a view's engine, for reading.
func (e *boundEngine) shareClaims(view *boundEngine) { e.claims = view.claims }

// checkUsage returns an error if the sums do not match the records.
func (e *boundEngine) checkUsage() error {
	want := newBoundEngine(e.m)
	want.recomputeClaims()
	for _, t := range e.m.tables {
		t.countAll(&e.m.state, &want)
	}
	var errs []error
	if e.bytesOfKind != want.bytesOfKind {
		errs = append(errs, fmt.Errorf("the tables are counted with %v bytes, and their records make %v", e.bytesOfKind, want.bytesOfKind))
	}
	if !maps.EqualFunc(e.accounts, want.accounts, func(a, b *policyAccount) bool { return *a == *b }) {
		errs = append(errs, errors.New("the accounts of the policies do not match their records"))
	}
	haveSameSums := e.claims.shares == want.claims.shares && e.claims.total == want.claims.total && e.claims.excess == want.claims.excess
	if !haveSameSums || !maps.Equal(e.claims.byPolicy, want.claims.byPolicy) {
		errs = append(errs, fmt.Errorf("the claims of the policies are %+v, and the records make %+v", e.claims, want.claims))
	}
	if !e.reserve.equal(&want.reserve) || !e.ended.equal(&want.ended) {
		errs = append(errs, fmt.Errorf("the callers hold %+v and %+v, and the records make %+v and %+v, or are of other kinds",
			e.reserve.all, e.ended.all, want.reserve.all, want.ended.all))
	}
	return errors.Join(errs...)
}
