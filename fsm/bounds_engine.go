package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// boundEngine keeps the state within Settings.MaxStateBytes, the maximum state size. This file counts the bytes of the records,
// and reports their sum. bounds_room.go divides that size. docs/decisions/max-state-size.md gives the reasons.
//
// No engine counts its records itself. Each table estimates the size of a record (tableSpec.size) and says against whom the record
// counts (tableSpec.attribution). The table reports a record when it is added or removed, and a record that has grown or shrunk
// in place when the command ends. An engine only asks for room before it creates a record or lets one grow.
//
// All fields but m are derived from the records, or are scratch memory.
type boundEngine struct {
	m *Machine // nil in a View

	meter cow.Meter

	// bytesOfKind is the size of the records of each table, by tableSpec.record.
	bytesOfKind [numRecordKinds]int

	// groups has the sums over the records that count against policies. No group is empty.
	groups     map[groupID]*recordGroup
	footprints policyFootprints
	// computedFor has the values from which the footprints were last computed anew.
	computedFor footprintInputs

	// reserve has the records that count against callers, and ended has those of them that may be dropped early.
	reserve, ended callerUsage

	// caller is the caller of the current command, and reached is the last refusal during it.
	caller  bound.Owner
	reached *bound.Error
	// isOperatorChange is true if the current command may use the room that is kept for operators.
	isOperatorChange bool
	// isTopUp is true if the current command is a top-up.
	isTopUp bool
}

func newBoundEngine(m *Machine) boundEngine {
	return boundEngine{m: m, groups: make(map[groupID]*recordGroup), footprints: newPolicyFootprints()}
}

// A statePart is a part of the maximum state size.
type statePart uint8

const (
	// partPolicies has the records of keys, which all callers of a policy share.
	partPolicies statePart = iota
	// partReserve has the records that belong to one caller, such as sessions and reservations.
	partReserve
	// partEnded has what the cluster remembers of ended reservations and released tickets.
	partEnded
	partSketches
	// partHistory has the earlier versions of the policies, which count together with the definitions in force.
	partHistory
)

// An attribution says against whom a record counts. It must not change while the record is stored, except through cow.Put.
type attribution struct {
	part statePart
	// group is set in partPolicies, and caller in partReserve and partEnded.
	group  groupID
	caller bound.Owner
	// hasKeyRecord is budget.hasKeyRecord.
	hasKeyRecord bool
}

// A groupID is a policy-owned ID (see policyState.ids), or the name of a policy for the tables whose keys have that name.
type groupID struct {
	id   uint32
	name string
}

func attributeToID(id uint32) attribution         { return attribution{group: groupID{id: id}} }
func attributeToName(name string) attribution     { return attribution{group: groupID{name: name}} }
func attributeToCaller(c bound.Owner) attribution { return attribution{part: partReserve, caller: c} }

// A recordGroup has the sums over the records with one groupID.
type recordGroup struct {
	// bytes is the size of all records, and periodBytes is that of the ended periods among them.
	bytes, periodBytes int
	// operatorBytes is the size of the records for the purpose forOperator. baseBytes is the most of the other records that counts for
	// the purpose forNewKey; see baseSizeOf.
	operatorBytes, baseBytes int
	budgets, keyRecords      keyTally
	// budgetsWithRecord counts the budgets that have hasKeyRecord.
	budgetsWithRecord keyTally
	// delegations is the number of delegations at a root, or of held keys at a home.
	delegations int

	// policy is the name of the policy whose room the records take, or "" if the records are orphans. keepsPeriods is
	// policyState.keepsPeriods. Both are set by boundEngine.findPolicy.
	policy       string
	keepsPeriods bool
	// setAside counts the key records that set room aside for the group's budgets; see boundEngine.keyRecordsFor.
	setAside keyTally
	// footprint is the result of boundEngine.footprintOf.
	footprint bytesByPurpose
}

// A keyTally counts records, and the bytes of their table keys.
type keyTally struct{ records, keyBytes int }

func (t *keyTally) add(records, keyLen int) {
	t.records += records
	t.keyBytes += records * keyLen
}

// meanKeyLen returns the mean length of the table keys, or 0 if there are no records.
func (t keyTally) meanKeyLen() int { return t.keyBytes / max(1, t.records) }

// policyFootprints has the bytes that each policy takes of partPolicies.
type policyFootprints struct {
	// byPolicy has no zero values. The footprint of orphans has the key "".
	byPolicy map[string]bytesByPurpose
	// guaranteed has the guaranteed parts of each policy.
	guaranteed bytesByPurpose
	// total is the sum of all footprints, and excess is the sum of the amounts by which they exceed their guaranteed parts.
	total, excess int
	// definitions is the memory of the definitions of all policies and of their earlier versions.
	definitions int
	paid        paidReserve
}

func newPolicyFootprints() policyFootprints {
	return policyFootprints{byPolicy: make(map[string]bytesByPurpose), paid: paidReserve{levels: make(map[string]int)}}
}

// excessOf returns by how much the footprint of a policy exceeds its guaranteed parts.
func (f *policyFootprints) excessOf(held bytesByPurpose) (excess int) {
	for use, part := range f.guaranteed {
		excess += max(0, held[use]-part)
	}
	return excess
}

// replace changes a part of the footprint of a policy from before to after.
func (f *policyFootprints) replace(policy string, before, after bytesByPurpose) {
	if before == after {
		return
	}
	held := f.byPolicy[policy]
	for use, part := range f.guaranteed {
		n := after[use] - before[use]
		f.total += n
		f.excess += max(0, held[use]+n-part) - max(0, held[use]-part)
		held[use] += n
	}
	if held == (bytesByPurpose{}) {
		delete(f.byPolicy, policy)
	} else {
		f.byPolicy[policy] = held
	}
}

func (f *policyFootprints) equal(other *policyFootprints) bool {
	haveSameSums := f.guaranteed == other.guaranteed && f.total == other.total && f.excess == other.excess
	haveSameParts := f.definitions == other.definitions && f.paid.equal(&other.paid) && maps.Equal(f.byPolicy, other.byPolicy)
	return haveSameSums && haveSameParts
}

// footprintInputs change whenever the guaranteed part, the owner of a group or the windows of a policy may have changed.
type footprintInputs struct {
	policyVersion      uint64
	policies, maxBytes int
}

// callerUsage has the bytes that each caller holds of one part of the maximum state size, in total and for each kind of record.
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
		if other == nil {
			other = new(bound.Usage)
		}
		if !held.Equal(other) {
			return false
		}
	}
	return u.all.Equal(&v.all)
}

// count adds the given bytes and records, which may be negative, to the sums. kind is the tableSpec.record of their table, and
// keyLen is the length of their table key.
func (e *boundEngine) count(kind byte, c attribution, keyLen, bytes, records int) {
	e.bytesOfKind[kind] += bytes
	switch c.part {
	case partPolicies:
		e.countForPolicy(kind, c, keyLen, bytes, records)
	case partReserve:
		e.reserve.add(kind, c.caller, bytes)
	case partEnded:
		e.ended.add(kind, c.caller, bytes)
	case partHistory:
		e.footprints.definitions += bytes
	case partSketches: // The sketch engine divides this part itself.
	}
}

func (e *boundEngine) countForPolicy(kind byte, c attribution, keyLen, bytes, records int) {
	id := c.group
	g := e.groups[id]
	if g == nil {
		g, id.name = new(recordGroup), strings.Clone(id.name)
		e.groups[id] = g
		e.findPolicy(id, g)
	}
	g.bytes += bytes
	switch base, canGrow := baseSizeOf(kind, keyLen); {
	case kind == recordKeyRecord || kind == recordReference:
		g.operatorBytes += bytes
	case canGrow:
		g.baseBytes += records * base
	default:
		g.baseBytes += bytes
	}
	switch kind {
	case recordBudget:
		g.budgets.add(records, keyLen)
		if c.hasKeyRecord {
			g.budgetsWithRecord.add(records, keyLen)
		}
	case recordKeyRecord:
		g.keyRecords.add(records, keyLen)
		e.updateSetAside(g.policy)
	case recordPeriod:
		g.periodBytes += bytes
	case recordDelegation, recordHeldKey:
		g.delegations += records
	}
	e.updateFootprint(g)
	if g.bytes == 0 {
		delete(e.groups, id)
	}
}

// findPolicy sets the policy of a group. The group must not be counted in e.footprints yet.
func (e *boundEngine) findPolicy(id groupID, g *recordGroup) {
	g.policy, g.keepsPeriods, g.setAside, g.footprint = id.name, false, keyTally{}, bytesByPurpose{}
	p := e.m.owner(id.id)
	if id.name != "" {
		p = e.m.lookUpPolicy([]byte(id.name))
	}
	if p == nil {
		return
	}
	g.policy = cmp.Or(p.WindowOf, p.Name)
	if id.id == p.id {
		g.keepsPeriods, g.setAside = p.keepsPeriods(), e.keyRecordsFor(p)
	}
}

// keyRecordsFor counts the key records that set room aside for the budgets of p, which may be a further window.
func (e *boundEngine) keyRecordsFor(p *policyState) keyTally {
	isRemoved := !p.isLive()
	isRemovedWindow := p.WindowOf != "" && isRemoved
	opensBudgets := p.hasLedgers && !p.inherited && !isRemovedWindow
	if !opensBudgets {
		return keyTally{}
	}
	stores := e.m.recordStoresOf(p)
	own, shared := e.keyRecordsOf(stores[0]), e.keyRecordsOf(stores[1])
	if isRemoved { // The source sets nothing aside for a deleted policy.
		return own
	}
	return keyTally{own.records + shared.records, own.keyBytes + shared.keyBytes}
}

// keyRecordsOf counts the key records of the policy p, which may be nil.
func (e *boundEngine) keyRecordsOf(p *policyState) keyTally {
	if p == nil {
		return keyTally{}
	}
	if g := e.groups[groupID{id: p.recordsID}]; g != nil {
		return g.keyRecords
	}
	return keyTally{}
}

// updateSetAside must be called after the key records of the named policy have changed.
func (e *boundEngine) updateSetAside(policy string) {
	owner := e.m.lookUpPolicy([]byte(policy))
	if owner == nil {
		return
	}
	for _, p := range e.m.limitsWithRecordsOf(owner) {
		if g := e.groups[groupID{id: p.id}]; g != nil && g.policy == cmp.Or(p.WindowOf, p.Name) {
			g.setAside = e.keyRecordsFor(p)
			e.updateFootprint(g)
		}
	}
}

// updateFootprint must be called after the sums of a group have changed.
func (e *boundEngine) updateFootprint(g *recordGroup) {
	footprint := e.footprintOf(g)
	e.footprints.replace(g.policy, g.footprint, footprint)
	g.footprint = footprint
}

// footprintOf returns the footprint of the records in a group: their size, plus that of the records that they can cause later, and
// for which nobody can then be refused.
func (e *boundEngine) footprintOf(g *recordGroup) bytesByPurpose {
	ofCounts := g.bytes - g.operatorBytes
	ofNewKeys := min(ofCounts, g.baseBytes)
	footprint := bytesByPurpose{forNewKey: ofNewKeys, forKnownKey: ofCounts - ofNewKeys, forOperator: g.operatorBytes}
	// The budgets and the ended periods of keys with a record take the room that the records have set aside.
	withRecord, keyLen := min(g.budgetsWithRecord.records, g.setAside.records), g.budgetsWithRecord.meanKeyLen()
	footprint[forNewKey] -= withRecord * (budgetBytes + tableKeyBytes(keyLen))
	if g.keepsPeriods {
		// Each other budget becomes an ended period when its window ends, and then replaces the oldest period that is stored now.
		needed := bytesOfPeriods(g.budgets.records-withRecord, g.budgets.keyBytes-withRecord*keyLen)
		setAside := g.setAside.records * bytesOfOwnPeriods(g.setAside.meanKeyLen())
		footprint[forNewKey] += max(needed, g.periodBytes-setAside) - g.periodBytes
	}
	if g.keyRecords.records == 0 {
		return footprint
	}
	if p := e.m.lookUpPolicy([]byte(g.policy)); p != nil {
		// A key with a record always has room for its counts. Those other than budgets are counted a second time when they exist.
		footprint[forOperator] += g.keyRecords.records * e.bytesOfCounts(p, g.keyRecords.meanKeyLen())
	}
	return footprint
}

// bytesOfCounts returns the room that a key with a record under the policy p needs under p, its dependent policies and their further
// windows. keyLen includes the policy's ID.
func (e *boundEngine) bytesOfCounts(p *policyState, keyLen int) (bytes int) {
	for _, limit := range e.m.limitsWithRecordsOf(p) {
		bytes += limit.bytesSetAside(keyLen)
	}
	return bytes
}

// tableMeter returns the meter of all tables.
func (e *boundEngine) tableMeter() *cow.Meter { return &e.meter }

// measure counts the records whose size has changed in place, and follows changes of the policies and the settings. No pointer
// to a record may be written through afterwards.
func (e *boundEngine) measure() {
	e.meter.Measure()
	if e.computedFor != e.currentInputs() {
		e.recomputeFootprints()
	}
	e.repayPaidReserve()
}

// measureLoaded is like measure, for a machine whose policies and records have just been loaded.
func (e *boundEngine) measureLoaded() {
	e.meter.Measure()
	e.recomputeFootprints()
}

func (e *boundEngine) currentInputs() footprintInputs {
	return footprintInputs{e.m.policyVersion, e.m.policies.Len(), e.m.settings.MaxStateBytes}
}

// recomputeFootprints computes the footprints anew from the groups.
func (e *boundEngine) recomputeFootprints() {
	e.computedFor = e.currentInputs()
	f := &e.footprints
	clear(f.byPolicy)
	f.total, f.excess = 0, 0
	for use, part := range partsByPurpose {
		f.guaranteed[use] = e.percent(part.guaranteed) / (e.m.policies.Len() + 1)
	}
	for id, g := range e.groups { // any order: the results are sums
		e.findPolicy(id, g)
		e.updateFootprint(g)
	}
	f.sumPaidBytes()
}

// recountPolicies recomputes what the engine derives from the records of the policies, after they were loaded.
func (e *boundEngine) recountPolicies() {
	f := &e.footprints
	f.definitions = e.bytesOfKind[recordPolicyVersion]
	clear(f.paid.levels)
	for _, p := range cow.All(e.m.policies) { // any order: the results are a sum and a map
		f.definitions += p.definitionBytes
		if p.paidLevel > 0 {
			f.paid.levels[p.Name] = p.paidLevel
		}
	}
}

// countDefinition must be called when the definition of a policy has grown by the given bytes, which may be negative.
func (e *boundEngine) countDefinition(bytes int) { e.footprints.definitions += bytes }

// forgetPolicy must be called when the record of a policy is removed.
func (e *boundEngine) forgetPolicy(p *policyState) {
	e.countDefinition(-p.definitionBytes)
	delete(e.footprints.paid.levels, p.Name)
}

// currentCaller returns the caller of the command that is being executed.
func (e *boundEngine) currentCaller() bound.Owner { return e.caller }

// beginOperatorChange lets the rest of the current command use the room that is kept for operators.
func (e *boundEngine) beginOperatorChange() { e.isOperatorChange = true }

// endCommand must be called after each command. It returns the command's last refusal, or nil.
func (e *boundEngine) endCommand() *bound.Error {
	e.measure()
	reached := e.reached
	e.reached, e.isOperatorChange, e.isTopUp = nil, false, false
	return reached
}

// delegationsOf returns how many records of delegated keys the named policy has, at a root or at a home.
func (e *boundEngine) delegationsOf(policy string) int {
	if g := e.groups[groupID{name: policy}]; g != nil {
		return g.delegations
	}
	return 0
}

// bytesOfLedgers returns the size of all records that have holders.
func (e *boundEngine) bytesOfLedgers() int {
	return e.bytesOfKind[recordBudget] + e.bytesOfKind[recordPendingKey] + e.bytesOfKind[recordEscrow]
}

// forView returns the engine of a View, which knows the room of the policies.
func (e *boundEngine) forView() boundEngine {
	footprints := e.footprints
	footprints.byPolicy, footprints.paid.levels = maps.Clone(footprints.byPolicy), maps.Clone(footprints.paid.levels)
	return boundEngine{footprints: footprints}
}

// shareFootprints makes e use the footprints of a view's engine, for reading.
func (e *boundEngine) shareFootprints(view *boundEngine) { e.footprints = view.footprints }

// checkUsage returns an error if the sums do not match the records.
func (e *boundEngine) checkUsage() error {
	want := newBoundEngine(e.m)
	want.recountPolicies()
	want.recomputeFootprints()
	for _, t := range e.m.tables {
		t.countAll(&e.m.state, &want)
	}
	want.footprints.sumPaidBytes()
	var errs []error
	if e.bytesOfKind != want.bytesOfKind {
		errs = append(errs, fmt.Errorf("the tables are counted with %v bytes, and their records make %v", e.bytesOfKind, want.bytesOfKind))
	}
	if !maps.EqualFunc(e.groups, want.groups, func(a, b *recordGroup) bool { return *a == *b }) {
		errs = append(errs, errors.New("the groups of the policies do not match their records"))
	}
	if !e.footprints.equal(&want.footprints) {
		errs = append(errs, fmt.Errorf("the footprints of the policies are %+v, and the records make %+v", e.footprints, want.footprints))
	}
	if !e.reserve.equal(&want.reserve) || !e.ended.equal(&want.ended) {
		errs = append(errs, fmt.Errorf("the callers hold %+v and %+v, and the records make %+v and %+v, or are of other kinds",
			e.reserve.all, e.ended.all, want.reserve.all, want.ended.all))
	}
	return errors.Join(errs...)
}

// HasRoomForView reports whether the open views keep little memory alive. Each view can come to need as much memory as the whole
// state, because the machine copies the records that it changes. A caller that can wait should therefore not call Freeze while
// the result is false.
func (m *Machine) HasRoomForView() bool {
	copied := 0
	for _, t := range m.tables {
		copied += t.copiedBytes(&m.state)
	}
	return copied <= m.settings.MaxStateBytes/4
}
