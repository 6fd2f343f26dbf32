package fsm

import (
	"encoding/binary"
	"fmt"
	"math"

	"github.com/tkcoord/tkcoord/clock"
)

// Settings are cluster-wide parameters. They are part of the replicated state, because all nodes and
// edges must use the same values. Bootstrap sets them, and SetBounds can change those that
// Settings.Limits lists.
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
	// The fields up to MaxReferences bound the size of the state. Each bound is divided among callers or
	// policies (see boundEngine), of which one alone can take 80 %. A command, key or lease request
	// that needs another record beyond its part is refused with ErrExhausted.
	MaxSessions int // of edges and regions
	// MaxResponses bounds the decisions in the stored responses to Idempotent commands. Each decision
	// takes about 150 bytes of memory, and is kept for IdempotencyTTL.
	MaxResponses int
	// MaxBatchResponses bounds the decisions in the unacknowledged batches of Sequenced commands, each of
	// which takes about 30 bytes. A batch counts as one more, and a sequence as eight more.
	MaxBatchResponses int
	MaxTickets        int // each takes about 250 bytes plus its key; also bounds the tombstones
	MaxSlots          int // each takes about 150 bytes
	MaxBudgets        int // per-key records, such as budgets and rate states, over all policies
	MaxLeases         int // the sum, over all budgets and escrows, of their holders
	MaxKeyRecords     int // over all policies
	// MaxReservations bounds the open reservations, which count once, and take about 400 bytes, for each
	// part. As many ended ones are remembered.
	MaxReservations int
	// MaxDelegations bounds the keys that a root has delegated to its regions, or that a region holds as their home. Other keys
	// are decided at the root.
	MaxDelegations int
	// MaxReferences bounds the remembered references of operations on keys, such as top-ups, over all policies.
	MaxReferences int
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

// DefaultSettings returns the settings of a new cluster.
func DefaultSettings() Settings {
	return Settings{
		Rates:             clock.DefaultRates(),
		MaxLeaseTTL:       600_000,
		SessionIdle:       1_200_000,
		MaxBudgets:        10_000_000,
		MaxLeases:         25_000_000,
		MaxKeyRecords:     5_000_000,
		MaxReservations:   1_000_000,
		MaxDelegations:    5_000_000,
		MaxReferences:     5_000_000,
		MaxTickets:        125_000,
		MaxSlots:          1_250_000,
		MaxBatchResponses: 8_000_000,
		MaxSessions:       250_000,
		MaxHolders:        200_000,
		MaxResponses:      5_000_000,
		MaxAudits:         10_000,
		MaxAuditBytes:     4 << 20,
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
		{"max_budgets", s.MaxBudgets},
		{"max_sessions", s.MaxSessions},
		{"max_tickets", s.MaxTickets},
		{"max_slots", s.MaxSlots},
		{"max_batch_responses", s.MaxBatchResponses},
		{"max_leases", s.MaxLeases},
		{"max_key_records", s.MaxKeyRecords},
		{"max_reservations", s.MaxReservations},
		{"max_delegations", s.MaxDelegations},
		{"max_references", s.MaxReferences},
		{"max_holders", s.MaxHolders},
		{"max_responses", s.MaxResponses},
		{"audit_records", s.MaxAudits},
		{"audit_bytes", s.MaxAuditBytes},
	} {
		if f.bound < 1 || f.bound > math.MaxInt32 {
			return fieldError(f.field, f.bound, "1 to %d", math.MaxInt32)
		}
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
		int64(s.MaxBudgets), int64(s.MaxSessions), int64(s.MaxHolders), int64(s.MaxResponses),
		int64(s.MaxTickets), int64(s.MaxSlots), int64(s.MaxLeases), int64(s.MaxBatchResponses),
		int64(s.MaxAudits), int64(s.MaxAuditBytes), int64(s.MaxKeyRecords), int64(s.MaxReservations), int64(s.MaxDelegations),
		int64(s.MaxReferences),
	} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return appendEndOfFields(appendNumberField(b, tagSettingsWorkPerEntry, s.WorkPerEntry))
}

func (r *reader) settings() Settings {
	s := Settings{
		Rates:             clock.Rates{Drift: clock.PPM(r.count(uint64(clock.MaxRate))), Slew: clock.PPM(r.count(uint64(clock.MaxRate)))},
		MaxLeaseTTL:       r.millis(),
		SessionIdle:       r.millis(),
		MaxBudgets:        r.int(),
		MaxSessions:       r.int(),
		MaxHolders:        r.int(),
		MaxResponses:      r.int(),
		MaxTickets:        r.int(),
		MaxSlots:          r.int(),
		MaxLeases:         r.int(),
		MaxBatchResponses: r.int(),
		MaxAudits:         r.int(),
		MaxAuditBytes:     r.int(),
		MaxKeyRecords:     r.int(),
		MaxReservations:   r.int(),
		MaxDelegations:    r.int(),
		MaxReferences:     r.int(),
		WorkPerEntry:      int(r.numberField(tagSettingsWorkPerEntry, maxWorkPerEntry)),
	}
	r.endOfFields()
	return s
}
