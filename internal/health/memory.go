package health

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
)

// A user of the state budget counts as full if its room is less than the largest single record of a key, and as nearly full once it
// has taken nearlyFullPercent of what it can get.
const (
	minRoomBytes      = 2 << 10
	nearlyFullPercent = 80
)

const stateAdvice = "run tkcoord operator bounds to see the largest users; if they are legitimate, give the nodes more memory and " +
	"raise the budget with tkcoord operator bounds set"

// addMemory adds the conditions of the node's memory and of the state budget.
func (d *derivation) addMemory() {
	budget := d.State.GetBudgetBytes()
	if needed := capacity.MemoryNeededFor(budget); budget > 0 && d.MemoryBytes > 0 && d.MemoryBytes < needed {
		advice := "give the node more memory"
		if lower := capacity.StateBudgetFor(d.MemoryBytes); capacity.MemoryNeededFor(lower) <= d.MemoryBytes {
			advice += fmt.Sprintf(", or run: tkcoord operator bounds set --max-state-bytes %dMiB", lower>>20)
		}
		d.add(MemoryLow, fmt.Sprintf("it has %s of memory, and needs %s for the state budget of %s",
			capacity.FormatBytes(d.MemoryBytes), capacity.FormatBytes(needed), capacity.FormatBytes(budget)), advice)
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
		d.add(StateFull, fmt.Sprintf("the state budget of %s has no room for new records of %s",
			capacity.FormatBytes(budget), describeUsers(full)), stateAdvice)
	}
	if len(nearlyFull) > 0 {
		d.add(StateNearlyFull, fmt.Sprintf("the state budget of %s will soon have no room for new records of %s",
			capacity.FormatBytes(budget), describeUsers(nearlyFull)), stateAdvice)
	}
}

// DescribeShortage says whose new records would be refused if the state budget were lowered to the given bytes. It returns "" if
// there would be room, or if the budget is not lower than the present one.
func DescribeShortage(s *tkcoordv1.StateUsage, budget int64) string {
	if budget >= s.GetBudgetBytes() {
		return ""
	}
	scale := float64(budget) / float64(s.BudgetBytes) // What a user can take is proportional to the budget.
	var full []*tkcoordv1.StateUser
	for _, u := range s.LargestUsers {
		if capacity := int64(scale * float64(u.UsedBytes+u.RoomBytes)); capacity-u.UsedBytes < minRoomBytes {
			full = append(full, u)
		}
	}
	if len(full) == 0 && budget >= s.UsedBytes {
		return ""
	}
	text := fmt.Sprintf("the state takes %s, and a budget of %s has no room for new records",
		capacity.FormatBytes(s.UsedBytes), capacity.FormatBytes(budget))
	if len(full) > 0 {
		text += " of " + describeUsers(full)
	}
	return text
}

// DescribeState describes the use of the state budget in words such as "12 MiB of 384 MiB; most by policy api (11 MiB)".
func DescribeState(s *tkcoordv1.StateUsage) string {
	const named = 2
	text := capacity.FormatBytes(s.GetUsedBytes()) + " of " + capacity.FormatBytes(s.GetBudgetBytes())
	if users := s.GetLargestUsers(); len(users) > 0 {
		text += "; most by " + describeUsers(users[:min(len(users), named)])
	}
	return text
}

// describeUsers lists users of the state budget with their sizes.
func describeUsers(users []*tkcoordv1.StateUser) string {
	texts := make([]string, len(users))
	for i, u := range users {
		texts[i] = fmt.Sprintf("%s %s (%s)", u.Kind, u.Name, capacity.FormatBytes(u.UsedBytes))
	}
	return strings.Join(texts, ", ")
}
