package fsm

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// StateBound is the name of the maximum state size, Settings.MaxStateBytes, in errors and metrics.
const StateBound bound.Name = "state_bytes"

// These are the parts of the maximum state size, in percent. Changing them changes the results of log entries.
const (
	// guaranteedPercent is divided equally among the policies; see partsByPurpose.
	guaranteedPercent = 6
	// definitionsPercent is the guaranteed part of the definitions of all policies, but at least minDefinitionBytes.
	definitionsPercent = 1
	// commonPercent is for what policies and their definitions take beyond their guaranteed parts; see policyFactor.
	commonPercent = 66
	// paidPercent is the reserve for plans and payments; see bounds_paid.go.
	paidPercent = 10
	// reservePercent and endedPercent are the sizes of partReserve and partEnded, which the callers divide by the rule of package bound.
	reservePercent = 12
	endedPercent   = 2
	sketchPercent  = 3
)

// policyFactor is the factor of the dynamic threshold by which the policies divide the common part and the reserve for plans and
// payments. It applies to the sum of a policy's records, so a policy can take at most nine tenths of what the others leave.
const policyFactor bound.Factor = 9

// minDefinitionBytes lets even the smallest cluster have a few hundred policies. It is a part of the memory that a node needs
// without any state.
const minDefinitionBytes = 1 << 20

// A purpose is what a policy needs room for. The bytes of a policy are counted for each purpose separately, so that a flood of one kind
// leaves room for the others.
type purpose int

const (
	forNewKey   purpose = iota // the first record of each key
	forKnownKey                // leases, blocks and the entries of sliding windows
	forOperator                // key records, and the references of top-ups
	numPurposes
)

// bytesByPurpose has a number of bytes for each purpose.
type bytesByPurpose [numPurposes]int

func (b bytesByPurpose) sum() int { return b[forNewKey] + b[forKnownKey] + b[forOperator] }

// partsByPurpose has two percentages of the maximum state size for each purpose. guaranteed is divided equally among all policies and
// one that may be added later. A policy within its guaranteed part has room whatever the others do, unless several policies were
// added and filled after the common part was full. Beyond its guaranteed part, a policy has room until all policies together have
// filled the common part up to common.
var partsByPurpose = [numPurposes]struct{ guaranteed, common int }{
	forNewKey:   {guaranteedPercent - 3, commonPercent - 2},
	forKnownKey: {2, commonPercent},
	forOperator: {1, commonPercent},
}

// applicationReservePercent is how much of the reserve may be filled by commands other than an operator's changes, in percent of
// the maximum state size.
const applicationReservePercent = reservePercent - 1

// ownerBytes is the memory that the machine needs for each caller that has records. A region can invent any number of callers.
const ownerBytes = 256

// percent returns n percent of the maximum state size, in bytes.
func (e *boundEngine) percent(n int) int {
	return int(int64(e.m.settings.MaxStateBytes) * int64(n) / 100)
}

// roomOfPolicy returns how many more bytes the named policy may take for a purpose. It may run concurrently with itself.
func (e *boundEngine) roomOfPolicy(policy string, use purpose) int {
	if e.isPaid(use) {
		return e.roomOutsidePaidReserve(policy, use) + e.roomInPaidReserve(policy)
	}
	return e.roomOutsidePaidReserve(policy, use)
}

// roomOutsidePaidReserve returns how many more bytes the named policy may take of its guaranteed part and of the common part.
func (e *boundEngine) roomOutsidePaidReserve(policy string, use purpose) int {
	f := &e.footprints
	held := f.byPolicy[policy]
	room := max(0, f.guaranteed[use]-held[use])
	if e.isOperatorChange {
		use = forOperator
	}
	room += e.roomInCommonPart(f.excessOf(held), use)
	if use != forNewKey {
		return room
	}
	// The policies may hold more than the present guaranteed parts and the common part allow, because the guaranteed parts shrink with
	// each new policy.
	return max(0, min(room, e.percent(guaranteedPercent+commonPercent)-(f.total+e.excessOfDefinitions()-f.paid.used)))
}

// roomInCommonPart returns how much of the common part an owner that holds the given bytes of it may still take for a purpose.
func (e *boundEngine) roomInCommonPart(held int, use purpose) int {
	return policyFactor.Room(held, e.percent(partsByPurpose[use].common)-e.usedOfCommonPart())
}

func (e *boundEngine) usedOfCommonPart() int {
	return e.footprints.excess + e.excessOfDefinitions() - e.footprints.paid.used
}

// checkRoomOfPolicy returns an error that wraps ErrExhausted unless the named policy may take the given bytes, which may be
// negative.
func (e *boundEngine) checkRoomOfPolicy(policy string, use purpose, bytes int) error {
	if bytes > e.roomOfPolicy(policy, use) {
		return e.refuse(policyOwner(policy), e.footprints.byPolicy[policy].sum())
	}
	if e.isPaid(use) && bytes > e.roomOutsidePaidReserve(policy, use) {
		e.beginDrawingOnPaidReserve(policy)
	}
	return nil
}

// guaranteedForDefinitions returns what the definitions of all policies may take, whatever the records of keys do.
func (e *boundEngine) guaranteedForDefinitions() int {
	// The history has a bound of its own, and must not take the room of a new policy.
	return max(minDefinitionBytes, e.percent(definitionsPercent)) + min(e.bytesOfKind[recordPolicyVersion], e.percent(historyPercent))
}

// excessOfDefinitions returns how much of the common part the definitions take. They count as one owner, because whoever may define
// policies can invent any number of them.
func (e *boundEngine) excessOfDefinitions() int {
	return max(0, e.footprints.definitions-e.guaranteedForDefinitions())
}

// checkRoomForDefinitions returns an error that wraps ErrExhausted unless the definitions of the policies may grow by the given
// bytes, which may be negative. isConfined is Policies.IsConfined. It may run concurrently with itself.
func (e *boundEngine) checkRoomForDefinitions(bytes int, isConfined bool) error {
	held := e.footprints.definitions
	room := max(0, e.guaranteedForDefinitions()-held) + e.roomInCommonPart(e.excessOfDefinitions(), forOperator)
	if !isConfined {
		// Confined callers and keys may have filled the common part, so an operator's change may exceed that part a little.
		kept := e.percent(definitionsPercent)
		room = max(room, min(kept, e.percent(commonPercent)+kept-e.usedOfCommonPart()))
	}
	if bytes <= room {
		return nil
	}
	return fmt.Errorf("put: there is no room for %d more bytes of definitions: %w", bytes, e.newRefusal(definitionsOwner, held))
}

// A growthOfCounts sums up by how many bytes a change of policies raises the room that key records set aside for their counts. The sums
// are by the name of the policy that has the records, because the room counts against that policy.
type growthOfCounts struct {
	e     *boundEngine
	bytes map[string]int
}

// newGrowthOfCounts returns the sums for removing the policies that c replaces or deletes. c must include its derived policies.
func (e *boundEngine) newGrowthOfCounts(c Policies) growthOfCounts {
	g := growthOfCounts{e, make(map[string]int)}
	for name := range e.m.definitionsAfter(c).changed { // any order: the results are sums
		switch p := e.m.lookUpPolicy([]byte(name)); {
		case p.isLive():
			g.add(p, -1)
		case p != nil: // The records of a deleted policy still set room aside for its own counts.
			g.addFor(p, p, -1)
		}
	}
	return g
}

// add adds the counts under the policy or window p if sign is 1, and subtracts them if sign is -1.
func (g growthOfCounts) add(p *policyState, sign int) {
	owner := g.e.m.lookUpPolicy([]byte(cmp.Or(p.WindowOf, p.Name))) // p may be a definition that is not in force yet.
	g.addFor(owner, p, sign)
	g.addFor(g.e.m.planSourceOf(p), p, sign)
}

// addFor is like add for the records of one policy, store, which may be nil.
func (g growthOfCounts) addFor(store, p *policyState, sign int) {
	if records := g.e.keyRecordsOf(store); records.records > 0 && !store.inherited {
		g.bytes[store.Name] += sign * records.records * p.bytesSetAside(records.meanKeyLen())
	}
}

// checkRoom returns an error that wraps ErrExhausted unless the growth fits without the reserve for plans and payments, which must remain
// for the next customers. It may run concurrently with itself.
func (g growthOfCounts) checkRoom() error {
	total := 0 // The policies take their room from the same common part.
	for _, name := range slices.Sorted(maps.Keys(g.bytes)) {
		if g.bytes[name] <= 0 {
			continue
		}
		total += g.bytes[name]
		if total > g.e.roomOutsidePaidReserve(name, forOperator) {
			const text = "put: each key with a record under %q is guaranteed its counts, and there is no room for %d more bytes of them: %w"
			return fmt.Errorf(text, name, g.bytes[name], g.e.newRefusal(policyOwner(name), g.e.footprints.byPolicy[name].sum()))
		}
	}
	return nil
}

// checkRoomForCounts is like checkRoomOfPolicy for the counts of n new keys under p, which are as long as key.
func (e *boundEngine) checkRoomForCounts(p *policyState, key []byte, n int) error {
	return e.checkRoomOfPolicy(p.nameForRoom(), forNewKey, n*p.bytesOfCount(policyIDLen+len(key)))
}

// hasRoomForCounts reports whether checkRoomForCounts would succeed. It records no refusal, so it may run concurrently with itself.
func (e *boundEngine) hasRoomForCounts(p *policyState, key []byte, n int) bool {
	return n*p.bytesOfCount(policyIDLen+len(key)) <= e.roomOfPolicy(p.nameForRoom(), forNewKey)
}

// hasRoomForHistory reports whether the sliding windows of the named policy may grow beyond minHistory entries. It may run
// concurrently with itself.
func (e *boundEngine) hasRoomForHistory(policy string) bool {
	return historyEntryBytes <= e.roomOfPolicy(policy, forKnownKey)
}

// limitHistory must be called after a cost was charged to s, a state that counts against the named policy. If the policy has no room
// for the entries of a sliding window, limitHistory merges them, so that the key is still decided and never exceeds its limit.
func (e *boundEngine) limitHistory(policy string, s *strategy.State) {
	if s.Entries() > minHistory && !e.hasRoomForHistory(policy) {
		s.Coarsen(minHistory)
	}
}

// nameForRoom returns the name of the policy whose room the counts of p take. Further windows take the room of their policy, which
// would otherwise get one share of the common part for each of them.
func (p *policyState) nameForRoom() string {
	if p.inherited { // A region stores escrows under the name of their own policy, even if that shares its count.
		return cmp.Or(p.WindowOf, p.Name)
	}
	return cmp.Or(p.WindowOf, p.countOwnerName())
}

// room returns how many more bytes a caller may take for one kind of record, if the part has limit bytes. The kinds divide the
// caller's room as the callers divide the part, so that a caller with too many stored responses can still open a session.
func (u *callerUsage) room(limit int, caller bound.Owner, kind byte) int {
	held := 0
	if ofKind := u.byKind[kind]; ofKind != nil {
		held = ofKind.Held(caller)
	}
	return bound.Room(held, u.all.Room(limit-u.all.Owners()*ownerBytes, caller))
}

// roomInReserve returns how many more bytes a caller may take for records of one kind, which is a tableSpec.record.
func (e *boundEngine) roomInReserve(caller bound.Owner, kind byte) int {
	if !e.isOperatorChange {
		return e.reserve.room(e.percent(applicationReservePercent), caller, kind)
	}
	// The other callers may hold more than the whole reserve after the maximum size has been lowered.
	keptRoom := e.percent(reservePercent-applicationReservePercent) - e.reserve.all.Held(caller.Root())
	return max(keptRoom, e.reserve.room(e.percent(reservePercent), caller, kind))
}

// checkRoomInReserve returns an error that wraps ErrExhausted unless the current caller may take the given bytes for records of
// one kind.
func (e *boundEngine) checkRoomInReserve(kind byte, bytes int) error {
	if bytes <= e.roomInReserve(e.caller, kind) {
		return nil
	}
	return e.refuse(e.caller, e.reserve.all.Held(e.caller))
}

// roomForEnded is like roomInReserve for partEnded.
func (e *boundEngine) roomForEnded(caller bound.Owner, kind byte) int {
	return e.ended.room(e.percent(endedPercent), caller, kind)
}

// bytesForSketches returns the size of partSketches.
func (e *boundEngine) bytesForSketches() int { return e.percent(sketchPercent) }

// refuse returns the error for an owner that has no more room, and keeps it for Result.Reached.
func (e *boundEngine) refuse(owner bound.Owner, held int) error {
	e.reached = e.newRefusal(owner, held)
	return e.reached
}

func (e *boundEngine) newRefusal(owner bound.Owner, held int) *bound.Error {
	return &bound.Error{Bound: StateBound, Owner: owner, Held: held, Used: e.used(), Limit: e.m.settings.MaxStateBytes}
}

// used returns the bytes that count against the maximum state size.
func (e *boundEngine) used() int {
	return e.footprints.total + e.footprints.definitions + e.reserve.all.Used() + e.ended.all.Used() + e.bytesOfKind[recordSketchPage]
}

// definitionsOwner is the name under which the definitions of all policies appear as an owner in errors.
const definitionsOwner bound.Owner = "the set of policies"

// policyOwner returns the name under which a policy appears as an owner in errors and reports.
func policyOwner(name string) bound.Owner { return bound.Owner("policy " + name) }
