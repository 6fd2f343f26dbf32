package fsm

import (
	"cmp"
	"slices"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// StateUsage describes the use of the state budget. All numbers are bytes, by the estimates that all replicas share.
type StateUsage struct {
	// Budget is Settings.MaxStateBytes. Used includes the room that is set aside for the counts of keys with a record, and for
	// ended periods.
	Budget, Used int
	// PolicyShare is what each policy may take for new keys, whatever the others have.
	PolicyShare int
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

// StateUsage returns the use of the state budget, which is zero before Bootstrap. It takes time in proportion to the number of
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
	return StateUsage{Budget: e.m.settings.MaxStateBytes, Used: e.used(), PolicyShare: e.footprints.shares[forNewKey], Users: users}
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
