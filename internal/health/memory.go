package health

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
)

// A user of the state counts as full if its room is less than the largest single record of a key, and as nearly full once it
// has taken nearlyFullPercent of what it can get.
const (
	minRoomBytes      = 2 << 10
	nearlyFullPercent = 80
)

const stateAdvice = "run tkcoord operator bounds to see the largest users; if they are legitimate, give the nodes more memory and " +
	"raise the maximum state size with tkcoord operator bounds set"

// addMemory adds the conditions of the node's memory and of the maximum state size.
func (d *derivation) addMemory() {
	maxSize, layout := d.State.GetMaxBytes(), capacity.LayoutOf(d.Members)
	if needed := layout.MemoryNeededFor(maxSize); maxSize > 0 && d.MemoryBytes > 0 && d.MemoryBytes < needed {
		advice := "give the node more memory"
		if lower := layout.MaxStateSizeFor(d.MemoryBytes); layout.MemoryNeededFor(lower) <= d.MemoryBytes {
			advice += fmt.Sprintf(", or run: tkcoord operator bounds set --max-state-bytes %dMiB", lower>>20)
		}
		d.add(MemoryLow, fmt.Sprintf("it has %s of memory, and needs %s for the maximum state size of %s",
			capacity.FormatBytes(d.MemoryBytes), capacity.FormatBytes(needed), capacity.FormatBytes(maxSize)), advice)
	}
	var full, nearlyFull []*tkcoordv1.StateUser
	for _, u := range d.State.GetLargestUsers() {
		if u.RoomBytes < minRoomBytes {
			full = append(full, u)
		} else if 100*u.UsedBytes >= nearlyFullPercent*(u.UsedBytes+u.RoomBytes) {
			nearlyFull = append(nearlyFull, u)
		}
	}
	if len(full) > 0 {
		d.add(StateFull, fmt.Sprintf("the state, of at most %s, has no room for new records of %s",
			capacity.FormatBytes(maxSize), describeUsers(full)), stateAdvice)
	}
	if len(nearlyFull) > 0 {
		d.add(StateNearlyFull, fmt.Sprintf("the state, of at most %s, will soon have no room for new records of %s",
			capacity.FormatBytes(maxSize), describeUsers(nearlyFull)), stateAdvice)
	}
	if used, size := d.State.GetPaidUsedBytes(), d.State.GetPaidReserveBytes(); used > 0 && 2*used >= size {
		d.add(PaidReserveLow, fmt.Sprintf("plans and payments have used %s of their reserve of %s, and will be refused when it is full",
			capacity.FormatBytes(used), capacity.FormatBytes(size)), stateAdvice)
	}
	for _, p := range d.State.GetCrowdedPolicies() {
		d.add(TooManyKeys, "policy "+p.Name+" "+p.Problem+", so it may deny a key because of other keys", p.Advice)
	}
	for _, refusal := range d.JoinRefusals {
		d.add(JoinRefused, refusal, "give the nodes that much memory, and restart them; see docs/operators/sizing.md#memory")
	}
}

// DescribeShortage says whose new records would be refused if the maximum state size were lowered to the given bytes. It returns "" if
// there would be room, or if the maximum size is not lower than the present one.
func DescribeShortage(s *tkcoordv1.StateUsage, maxSize int64) string {
	if maxSize >= s.GetMaxBytes() {
		return ""
	}
	scale := float64(maxSize) / float64(s.MaxBytes) // What a user can take is proportional to the maximum size.
	var full []*tkcoordv1.StateUser
	for _, u := range s.LargestUsers {
		if capacity := int64(scale * float64(u.UsedBytes+u.RoomBytes)); capacity-u.UsedBytes < minRoomBytes {
			full = append(full, u)
		}
	}
	if len(full) == 0 && maxSize >= s.UsedBytes {
		return ""
	}
	text := fmt.Sprintf("the state takes %s, and a maximum size of %s has no room for new records",
		capacity.FormatBytes(s.UsedBytes), capacity.FormatBytes(maxSize))
	if len(full) > 0 {
		text += " of " + describeUsers(full)
	}
	return text
}

// DescribeState describes the size of the state in words such as "12 MiB of 384 MiB; most by policy api (11 MiB)".
func DescribeState(s *tkcoordv1.StateUsage) string {
	const named = 2
	text := capacity.FormatBytes(s.GetUsedBytes()) + " of " + capacity.FormatBytes(s.GetMaxBytes())
	if users := s.GetLargestUsers(); len(users) > 0 {
		text += "; most by " + describeUsers(users[:min(len(users), named)])
	}
	return text
}

// describeUsers lists users of the state with their sizes.
func describeUsers(users []*tkcoordv1.StateUser) string {
	texts := make([]string, len(users))
	for i, u := range users {
		texts[i] = fmt.Sprintf("%s %s (%s)", u.Kind, u.Name, capacity.FormatBytes(u.UsedBytes))
	}
	return strings.Join(texts, ", ")
}
