package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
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
}

func newBoundEngine(m *Machine) boundEngine {
	footprints := policyFootprints{byPolicy: make(map[string]bytesByPurpose)}
	return boundEngine{m: m, groups: make(map[groupID]*recordGroup), footprints: footprints}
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
)

// An attribution says against whom a record counts. It must not change while the record is stored, except through cow.Put.
type attribution struct {
	part statePart
	// group is set in partPolicies, and caller in partReserve and partEnded.
	group  groupID
	caller bound.Owner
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
	// delegations is the number of delegations at a root, or of held keys at a home.
	delegations int

	// policy is the name of the policy to which the records belong, or "" if the records are orphans. keepsPeriods is
	// policyState.keepsPeriods. Both are set by boundEngine.findPolicy.
	policy       string
	keepsPeriods bool
	// footprint is the result of boundEngine.footprintOf.
	footprint bytesByPurpose
}

// A keyTally counts records, and the bytes of their table keys.
type keyTally struct{ records, keyBytes int }

func (t *keyTally) add(records, keyLen int) {
	t.records += records
	t.keyBytes += records * keyLen
}

// policyFootprints has the bytes that each policy takes of partPolicies.
type policyFootprints struct {
	// byPolicy has no zero values. The footprint of orphans has the key "".
	byPolicy map[string]bytesByPurpose
	// guaranteed has the guaranteed parts of each policy.
	guaranteed bytesByPurpose
	// total is the sum of all footprints, and excess is the sum of the amounts by which they exceed their guaranteed parts.
	total, excess int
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
	return haveSameSums && maps.Equal(f.byPolicy, other.byPolicy)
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
		e.countForPolicy(kind, c.group, keyLen, bytes, records)
	case partReserve:
		e.reserve.add(kind, c.caller, bytes)
	case partEnded:
		e.ended.add(kind, c.caller, bytes)
	case partSketches: // The sketch engine divides this part itself.
	}
}

func (e *boundEngine) countForPolicy(kind byte, id groupID, keyLen, bytes, records int) {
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
	case recordKeyRecord:
		g.keyRecords.add(records, keyLen)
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
	g.policy, g.keepsPeriods, g.footprint = id.name, false, bytesByPurpose{}
	if p := e.m.owner(id.id); p != nil {
		g.policy, g.keepsPeriods = p.Name, p.keepsPeriods()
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
	if g.keepsPeriods {
		// Each budget becomes an ended period when its window ends, and then replaces the oldest period that is stored now.
		footprint[forNewKey] += max(0, bytesOfPeriods(g.budgets.records, g.budgets.keyBytes)-g.periodBytes)
	}
	if g.keyRecords.records == 0 {
		return footprint
	}
	if p := e.m.lookUpPolicy([]byte(g.policy)); p != nil {
		// A key with a record always has room for its counts. The group does not know which keys have their counts already.
		footprint[forOperator] += g.keyRecords.records * e.bytesOfCounts(p, g.keyRecords.keyBytes/g.keyRecords.records)
	}
	return footprint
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
	if e.computedFor != e.currentInputs() {
		e.recomputeFootprints()
	}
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
	clear(e.footprints.byPolicy)
	e.footprints = policyFootprints{byPolicy: e.footprints.byPolicy}
	for use, part := range partsByPurpose {
		e.footprints.guaranteed[use] = e.percent(part.guaranteed) / max(1, e.m.policies.Len())
	}
	for id, g := range e.groups { // any order: the results are sums
		e.findPolicy(id, g)
		e.updateFootprint(g)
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
	footprints.byPolicy = maps.Clone(footprints.byPolicy)
	return boundEngine{footprints: footprints}
}

// shareFootprints makes e use the footprints of a view's engine, for reading.
func (e *boundEngine) shareFootprints(view *boundEngine) { e.footprints = view.footprints }

// checkUsage returns an error if the sums do not match the records.
func (e *boundEngine) checkUsage() error {
	want := newBoundEngine(e.m)
	want.recomputeFootprints()
	for _, t := range e.m.tables {
		t.countAll(&e.m.state, &want)
	}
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

// StateUsage describes the size of the state. All numbers are bytes, by the estimates that all replicas share.
type StateUsage struct {
	// MaxBytes is Settings.MaxStateBytes. Used includes the room that is set aside for the counts of keys with a record, and for
	// ended periods.
	MaxBytes, Used int
	// PolicyGuaranteed is what each policy may take for new keys, whatever the others have.
	PolicyGuaranteed int
	// Users lists the listedUsers largest policies and as many callers, largest first.
	Users []StateUser
}

// listedUsers is the number of policies, and of callers, in StateUsage.Users.
const listedUsers = 3

// A StateUser is a policy or a caller that has records.
type StateUser struct {
	Name     string
	IsCaller bool
	Bytes    int
	// Room is how much more the user may take for the kind of record for which it has the least room.
	Room int
}

// StateUsage returns the size of the state, which is zero before Bootstrap. It takes time in proportion to the number of
// policies and callers that have records, and may run concurrently with itself.
func (m *Machine) StateUsage() StateUsage { return m.bounds.describe() }

// StateBytes returns StateUsage.Used in constant time.
func (m *Machine) StateBytes() int { return m.bounds.used() }

func (e *boundEngine) describe() StateUsage {
	var policies, callers []StateUser
	for name, footprint := range e.footprints.byPolicy { // any order: addIfLarge sorts
		if name != "" {
			policies = addIfLarge(policies, StateUser{Name: name, Bytes: footprint.sum()})
		}
	}
	for caller, held := range e.reserve.all.Roots() {
		callers = addIfLarge(callers, StateUser{Name: string(caller), IsCaller: true, Bytes: held})
	}
	for i := range policies {
		name := policies[i].Name
		policies[i].Room = min(e.roomOfPolicy(name, forNewKey), e.roomOfPolicy(name, forKnownKey), e.roomOfPolicy(name, forOperator))
	}
	for i := range callers {
		caller := bound.Owner(callers[i].Name)
		callers[i].Name, callers[i].Room = caller.String(), e.m.settings.MaxStateBytes
		for kind := range e.reserve.byKind { // any order: the result is a minimum
			callers[i].Room = min(callers[i].Room, e.roomInReserve(caller, kind))
		}
	}
	users := append(policies, callers...)
	slices.SortStableFunc(users, compareUsers)
	return StateUsage{
		MaxBytes: e.m.settings.MaxStateBytes, Used: e.used(), PolicyGuaranteed: e.footprints.guaranteed[forNewKey], Users: users,
	}
}

// addIfLarge inserts u into a sorted list of the listedUsers largest users, if it is one of them.
func addIfLarge(largest []StateUser, u StateUser) []StateUser {
	i, _ := slices.BinarySearchFunc(largest, u, compareUsers)
	if i == listedUsers {
		return largest
	}
	return slices.Insert(largest[:min(len(largest), listedUsers-1)], i, u)
}

func compareUsers(a, b StateUser) int {
	return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), cmp.Compare(a.Name, b.Name))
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
