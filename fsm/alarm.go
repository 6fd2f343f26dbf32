package fsm

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
)

// Alarm is the command that raises or clears an alarm. An alarm is identified by its Kind and Node.
type Alarm struct {
	Kind string // such as "digest" or "clock"
	// Node names the node that the alarm concerns. It is "" if the alarm is not tied to one node.
	Node string
	// Detail describes the problem to the operator.
	Detail string
	// Clear is true to clear the alarm, and false to raise it.
	Clear bool
}

func (Alarm) kind() Kind { return KindAlarm }

// Validate reports the first field that is out of range.
func (c Alarm) Validate() error {
	switch {
	case c.Kind == "" || len(c.Kind) > maxAlarmKind:
		return fieldError("kind", abbreviate(c.Kind), "1 to %d bytes", maxAlarmKind)
	case len(c.Node) > maxNodeIDLen:
		return fieldError("node_id", abbreviate(c.Node), "at most %d bytes", maxNodeIDLen)
	case len(c.Detail) > maxDetailLen:
		return fieldError("detail", abbreviate(c.Detail), "at most %d bytes", maxDetailLen)
	}
	return nil
}

func (c Alarm) append(b []byte) []byte {
	b = appendString(b, c.Kind)
	b = appendString(b, c.Node)
	b = appendString(b, c.Detail)
	return appendBool(b, c.Clear)
}

func (r *reader) alarm() Alarm {
	return Alarm{Kind: r.string(maxAlarmKind), Node: r.string(maxNodeIDLen), Detail: r.string(maxDetailLen), Clear: r.bool()}
}

// A RaisedAlarm is an active alarm. At is when it was first raised, on the cluster clock.
type RaisedAlarm struct {
	Kind, Node, Detail string
	At                 clock.Millis
}

// applyAlarm raises or clears an alarm. Raising an active alarm again updates its Detail and keeps
// the time at which it was first raised. A new alarm is refused with ErrExhausted if maxAlarms
// alarms are active.
func (m *Machine) applyAlarm(c Alarm) Result {
	i := slices.IndexFunc(m.alarms, func(a RaisedAlarm) bool { return a.Kind == c.Kind && a.Node == c.Node })
	switch {
	case c.Clear && i < 0:
		return Result{}
	case c.Clear:
		m.alarms = slices.Delete(m.alarms, i, i+1)
	case i >= 0:
		m.alarms[i].Detail = c.Detail
	case len(m.alarms) >= maxAlarms:
		return Result{Err: fmt.Errorf("alarm: %d are active, the maximum: %w", len(m.alarms), ErrExhausted)}
	default:
		m.alarms = append(m.alarms, RaisedAlarm{Kind: c.Kind, Node: c.Node, Detail: c.Detail, At: m.now})
	}
	m.outcome.AlarmsChanged = true
	return Result{}
}

// Alarms returns the active alarms, oldest first.
func (m *Machine) Alarms() []RaisedAlarm { return slices.Clone(m.alarms) }

// HasAlarm reports whether an alarm of the given kind is active for any node.
func (m *Machine) HasAlarm(kind string) bool {
	return slices.ContainsFunc(m.alarms, func(a RaisedAlarm) bool { return a.Kind == kind })
}
