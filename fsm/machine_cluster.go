package fsm

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/bound"
)

// This file has the state that concerns the whole cluster and belongs to no engine: its settings, its alarms, and the sign-outs from the
// console.

// Settings are cluster-wide parameters. They are part of the replicated state, because all nodes and
// edges must use the same values. Bootstrap sets them, and SetBounds can change
// MaxStateBytes.
type Settings struct {
	// Rates bounds the drift of monotonic clocks and the slew of the cluster clock.
	Rates clock.Rates
	// MaxLeaseTTL caps the TTL of the credits that this cluster leases to edges and regions from
	// its own budgets, in ms. The TTL otherwise depends on the length of the window; see
	// escrow.Cadence.MaxLeaseTTL. With a lower value, unreachable edges stop sooner after a policy
	// change. On the other hand, edges renew more often (every TTL/2), and can serve for less time
	// without the cluster.
	MaxLeaseTTL clock.Millis
	// SessionIdle is how many ms an edge may go without an exchange before the sweep may remove its
	// session. The sessions of regions never expire. A removed session's unreported credits count as
	// used once their leases have ended.
	SessionIdle clock.Millis
	// MaxStateBytes is the maximum state size: the most memory that the records of keys and callers may take, by an estimate that is
	// the same on all replicas. It is divided among policies and callers; see bounds_room.go.
	MaxStateBytes int
	// MaxHolders bounds the holders of one budget in one window, and so the time that an operation on
	// one ledger can take. It is not divided, because it affects only the callers of that key, and each
	// of them can spend the whole budget anyway.
	MaxHolders int
	// MaxAudits and MaxAuditBytes bound the number and the total size of the retained audit
	// records of changes to keys, and separately those of batches and of all other actions. Records of
	// denied requests may take another tenth of each bound. See auditEngine.
	MaxAudits, MaxAuditBytes int
	// WorkPerEntry is about how many records of each kind one log entry expires or converts; see machine_expiry.go. 0
	// means 1024. Only tests set another value, so that a small state has a backlog.
	WorkPerEntry int
}

// DefaultSettings returns the settings of a new cluster. Nodes that know their memory derive another MaxStateBytes.
func DefaultSettings() Settings {
	return Settings{
		Rates:         clock.DefaultRates(),
		MaxLeaseTTL:   600_000,
		SessionIdle:   1_200_000,
		MaxStateBytes: 4 << 30,
		MaxHolders:    200_000,
		MaxAudits:     10_000,
		MaxAuditBytes: 4 << 20,
	}
}

// Validate reports the first setting that is out of range.
func (s Settings) Validate() error {
	if err := s.Rates.Validate(); err != nil {
		return &FieldError{Field: "rates", Value: fmt.Sprintf("%+v", s.Rates), Want: err.Error()}
	}
	for _, f := range []struct {
		field string
		span  clock.Millis
	}{{"max_lease_ttl", s.MaxLeaseTTL}, {"session_idle", s.SessionIdle}} {
		if f.span < 1 || f.span > clock.MaxInstant {
			return fieldError(f.field, f.span, "1 to %d ms", clock.MaxInstant)
		}
	}
	for _, f := range []struct {
		field string
		bound int
	}{
		{"max_holders", s.MaxHolders},
		{"audit_records", s.MaxAudits},
		{"audit_bytes", s.MaxAuditBytes},
	} {
		if f.bound < 1 || f.bound > math.MaxInt32 {
			return fieldError(f.field, f.bound, "1 to %d", math.MaxInt32)
		}
	}
	if err := (SetBounds{s.MaxStateBytes}).Validate(); err != nil {
		return err
	}
	if s.WorkPerEntry < 0 || s.WorkPerEntry > maxWorkPerEntry {
		return fieldError("work_per_entry", s.WorkPerEntry, "0 to %d", maxWorkPerEntry)
	}
	return nil
}

const (
	maxWorkPerEntry = 1 << 20
	// tagSettingsWorkPerEntry is the optional field of the settings that has Settings.WorkPerEntry.
	tagSettingsWorkPerEntry fieldTag = 1
)

func appendSettings(b []byte, s Settings) []byte {
	for _, n := range [...]int64{
		int64(s.Rates.Drift), int64(s.Rates.Slew), int64(s.MaxLeaseTTL), int64(s.SessionIdle),
		int64(s.MaxStateBytes), int64(s.MaxHolders), int64(s.MaxAudits), int64(s.MaxAuditBytes),
	} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return appendEndOfFields(appendNumberField(b, tagSettingsWorkPerEntry, s.WorkPerEntry))
}

func (r *reader) settings() Settings {
	s := Settings{
		Rates:         clock.Rates{Drift: clock.PPM(r.count(uint64(clock.MaxRate))), Slew: clock.PPM(r.count(uint64(clock.MaxRate)))},
		MaxLeaseTTL:   r.millis(),
		SessionIdle:   r.millis(),
		MaxStateBytes: r.int(),
		MaxHolders:    r.int(),
		MaxAudits:     r.int(),
		MaxAuditBytes: r.int(),
		WorkPerEntry:  int(r.numberField(tagSettingsWorkPerEntry, maxWorkPerEntry)),
	}
	r.endOfFields()
	return s
}

// These kinds of alarm say that the cluster clock is ahead of the wall clocks, or behind them.
const (
	AlarmClock     = "clock"
	AlarmClockJump = "clock-jump"
)

// describeNow returns the cluster clock for a refusal that compares a caller's time with it. While a clock alarm is raised, the caller's
// time may be the right one.
func (m *Machine) describeNow() string {
	for _, a := range m.alarms {
		if a.Kind == AlarmClock || a.Kind == AlarmClockJump {
			return fmt.Sprintf("%d (the alarm %s is raised, so this time may be wrong: run tkcoord doctor)", m.now, a.Kind)
		}
	}
	return fmt.Sprint(m.now)
}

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

// SignOut is the command that ends all sessions that a caller has in the web console. A session is a cookie, which carries the
// result of Machine.SessionEpoch from the time of its sign-in, and is valid only while that result stays the same.
type SignOut struct {
	// Caller has 1 to bound.MaxOwnerLen bytes.
	Caller bound.Owner
}

// maxSignOuts bounds the callers whose latest SignOut is remembered.
const maxSignOuts = 1024

// A signOut is the latest SignOut of a caller, and the index of its log entry.
type signOut struct {
	caller bound.Owner
	index  uint64
}

func (SignOut) kind() Kind { return KindSignOut }

// Validate returns an error if the caller is out of range.
func (c SignOut) Validate() error {
	if c.Caller == "" || len(c.Caller) > bound.MaxOwnerLen {
		return fieldError("caller", abbreviate(string(c.Caller)), "1 to %d bytes", bound.MaxOwnerLen)
	}
	return nil
}

func (c SignOut) append(b []byte) []byte { return appendString(b, string(c.Caller)) }

func (r *reader) signOut() SignOut { return SignOut{bound.Owner(r.string(bound.MaxOwnerLen))} }

func (m *Machine) applySignOut(c SignOut) Result {
	others := slices.DeleteFunc(slices.Clone(m.signOuts), func(s signOut) bool { return s.caller == c.Caller })
	m.signOuts = appendBounded(others, signOut{c.Caller, m.index}, maxSignOuts)
	return Result{}
}

// SessionEpoch returns a value that changes when the caller signs out, and after a recovery, which may have lost a SignOut. It never
// returns to an earlier value. Once more than maxSignOuts callers have signed out, it also changes at other times.
func (m *Machine) SessionEpoch(caller bound.Owner) (epoch [2]uint64) {
	epoch[0] = m.Generation()
	if i := slices.IndexFunc(m.signOuts, func(s signOut) bool { return s.caller == caller }); i >= 0 {
		epoch[1] = m.signOuts[i].index
	} else if len(m.signOuts) == maxSignOuts { // The caller may have been dropped from the list.
		epoch[1] = m.signOuts[0].index
	}
	return epoch
}

// appendSignOuts appends all as an optional field.
func appendSignOuts(b []byte, tag fieldTag, all []signOut) []byte {
	if len(all) == 0 {
		return b
	}
	return appendStructs(appendFlagField(b, tag, true), all, func(b []byte, s *signOut) []byte {
		return appendNumbers(appendString(b, string(s.caller)), s.index)
	})
}

func (r *reader) signOuts(tag fieldTag) []signOut {
	if !r.hasField(tag) {
		return nil
	}
	return readStructs(r, maxSignOuts, func(r *reader) signOut { return signOut{r.signOut().Caller, r.uvarint()} })
}
