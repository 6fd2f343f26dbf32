package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// This file reports the use of the maximum state size.

// StateUsage describes the size of the state. All numbers are bytes, by the estimates that all replicas share.
type StateUsage struct {
	// MaxBytes is Settings.MaxStateBytes. Used includes the definitions of the policies, and the room that is set aside for the
	// counts of keys with a record and for ended periods.
	MaxBytes, Used int
	// LeastMaxBytes is the lowest maximum size, in whole mebibytes, under which the present state has room to grow. It exceeds
	// MaxBytes only as far as Used does.
	LeastMaxBytes int
	// PaidReserve is the size of the reserve for plans and payments, and PaidUsed is how much of it is used.
	PaidReserve, PaidUsed int
	// Crowded lists up to listedCrowded policies that may deny a key because of other keys.
	Crowded []CrowdedPolicy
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
// policies, and of callers that have records, and may run concurrently with itself.
func (m *Machine) StateUsage() StateUsage {
	usage := m.bounds.describe()
	usage.Crowded = m.crowdedPolicies()
	return usage
}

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
		LeastMaxBytes: e.leastMaxBytes(), PaidReserve: e.percent(paidPercent), PaidUsed: e.footprints.paid.used,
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

// leastMaxBytes returns StateUsage.LeastMaxBytes. It assumes that one policy has all keys, and leaves that policy a tenth of its room.
func (e *boundEngine) leastMaxBytes() int {
	percentOfOnePolicy := int64(policyFactor.Room(0, partsByPurpose[forNewKey].common)) * 9 / 10
	ofPolicies := int64(e.footprints.total+e.footprints.definitions) * 100 / percentOfOnePolicy
	const mebibyte = 1 << 20
	least := max(min(ofPolicies, int64(e.m.settings.MaxStateBytes)), int64(e.used()))
	return int((least + mebibyte - 1) / mebibyte * mebibyte)
}

// A Crowding is the reason why a policy may deny a key because of other keys. The zero value means that the policy does not.
type Crowding uint8

const (
	// CrowdedByMaxKeys means that the policy has as many keys as its maxKeys allows.
	CrowdedByMaxKeys Crowding = iota + 1
	// CrowdedByStateSize means that the policy has no more room in the maximum state size.
	CrowdedByStateSize
	// CrowdedBySketch means that the policy has room again, and that new keys still start from the estimates of its sketch.
	CrowdedBySketch
	// CrowdedEarlier means that the policy has room again, and that the counts of some keys are still too high.
	CrowdedEarlier
)

// Problem describes c in words that follow the name of the policy.
func (c Crowding) Problem() string {
	return [...]string{
		CrowdedByMaxKeys:   "has reached its maxKeys",
		CrowdedByStateSize: "has no more room in the maximum state size",
		CrowdedBySketch:    "had no room for some keys, and new keys still start from the estimate of their usage",
		CrowdedEarlier:     "had no room for some exact counts, and some keys still lack a part of their limit",
	}[c]
}

// Advice says what ends c.
func (c Crowding) Advice() string {
	return [...]string{
		CrowdedByMaxKeys:   "raise or remove the policy's maxKeys",
		CrowdedByStateSize: "give the nodes more memory, and then raise the maximum state size with tkcoord operator bounds set",
		CrowdedBySketch:    "wait for the end of the policy's period, or drop the estimates with tkcoord policy release-assumed",
		CrowdedEarlier:     "wait, because the counts correct themselves, or reset a denied key with tkcoord key reset",
	}[c]
}

// A CrowdedPolicy is a policy or a further window that may deny a key because of other keys.
type CrowdedPolicy struct {
	Name string
	Crowding
}

// listedCrowded bounds StateUsage.Crowded.
const listedCrowded = 32

// crowdedPolicies returns StateUsage.Crowded.
func (m *Machine) crowdedPolicies() (all []CrowdedPolicy) {
	for name, p := range cow.Sorted(m.policies) {
		if c := m.crowdingOf(p); c != 0 && len(all) < listedCrowded {
			all = append(all, CrowdedPolicy{name, c})
		}
	}
	return all
}

// crowdingOf returns why p may deny a key because of other keys. It returns 0 for a policy that is exactly as large as it may be, and
// has never turned a key away. It may run concurrently with itself.
func (m *Machine) crowdingOf(p *policyState) Crowding {
	mayDeny := m.sketches.bytes(p.sketchID()) > 0 || m.now < p.inexactUntil
	switch {
	case !p.isLive():
		return 0
	case mayDeny:
		return m.causeOfCrowding(p)
	case p.Counters.overflowDenied > 0:
		return m.shortageOf(p)
	}
	return 0
}

// causeOfCrowding returns the Crowding of a policy that is known to deny keys because of other keys.
func (m *Machine) causeOfCrowding(p *policyState) Crowding {
	if m.sketches.bytes(p.sketchID()) > 0 {
		return cmp.Or(m.shortageOf(p), CrowdedBySketch)
	}
	return cmp.Or(m.shortageOf(p), CrowdedEarlier)
}

// shortageOf returns which bound leaves p no room for a new key of the greatest length, or 0.
func (m *Machine) shortageOf(p *policyState) Crowding {
	switch {
	case m.countKeys(p) >= int64(p.KeyBound()):
		return CrowdedByMaxKeys
	case m.bounds.roomOfPolicy(p.nameForRoom(), forNewKey) < p.bytesOfCount(policyIDLen+MaxKeyLen):
		return CrowdedByStateSize
	}
	return 0
}
