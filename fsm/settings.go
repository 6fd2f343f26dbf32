package fsm

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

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
	// MaxStateBytes is the state budget: the most memory that the records of keys and callers may take, by an estimate that is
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
	// WorkPerEntry is about how many records of each kind one log entry expires or converts; see expiry.go. 0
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
