package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// Settings are fixed when a cluster is founded, since all nodes and edges must
// use the same values.
type Settings struct {
	Rates clock.Rates
	// MaxLeaseTTL is an upper bound for the ttl of every lease, which otherwise
	// depends on the length of the window, see escrow.Cadence.MaxLeaseTTL. With a
	// short one edges renew more often (every ttl/2) and can serve for less time
	// without a coordinator, but those that cannot be reached follow a correction
	// sooner.
	MaxLeaseTTL clock.Millis
	// SessionIdle is how long an edge may be silent before its session ends.
	// What it held stays counted until the windows end.
	SessionIdle clock.Millis
	// Bounds of the state. What would exceed one is refused with ErrExhausted.
	MaxBudgets int // budgets with a record, over all policies
	MaxEdges   int // sessions
	MaxHolders int // holders of one budget in one window
	// MaxResponses bounds the decisions that are remembered, see Once. Each takes
	// about 150 bytes for a minute.
	MaxResponses int
	// MaxAudits and MaxAuditBytes bound the audit records that are kept. Older ones make
	// room for newer ones. A tenth of both is for requests that were denied, in addition.
	MaxAudits, MaxAuditBytes int
}

// DefaultSettings returns the settings of a new cluster.
func DefaultSettings() Settings {
	return Settings{
		Rates:         clock.DefaultRates(),
		MaxLeaseTTL:   600_000,
		SessionIdle:   1_200_000,
		MaxBudgets:    8_000_000,
		MaxEdges:      200_000,
		MaxHolders:    200_000,
		MaxResponses:  4_000_000,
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
		{"max_budgets", s.MaxBudgets},
		{"max_edges", s.MaxEdges},
		{"max_holders", s.MaxHolders},
		{"max_answers", s.MaxResponses},
		{"audit_records", s.MaxAudits},
		{"audit_bytes", s.MaxAuditBytes},
	} {
		if f.bound < 1 {
			return fieldError(f.field, f.bound, "at least 1")
		}
	}
	return nil
}

func appendSettings(b []byte, s Settings) []byte {
	for _, n := range [...]int64{
		int64(s.Rates.Drift), int64(s.Rates.Slew), int64(s.MaxLeaseTTL), int64(s.SessionIdle),
		int64(s.MaxBudgets), int64(s.MaxEdges), int64(s.MaxHolders), int64(s.MaxResponses),
		int64(s.MaxAudits), int64(s.MaxAuditBytes),
	} {
		b = binary.AppendUvarint(b, uint64(n))
	}
	return b
}

func (r *reader) settings() Settings {
	return Settings{
		Rates:         clock.Rates{Drift: clock.PPM(r.count(uint64(clock.MaxRate))), Slew: clock.PPM(r.count(uint64(clock.MaxRate)))},
		MaxLeaseTTL:   r.millis(),
		SessionIdle:   r.millis(),
		MaxBudgets:    r.int(),
		MaxEdges:      r.int(),
		MaxHolders:    r.int(),
		MaxResponses:  r.int(),
		MaxAudits:     r.int(),
		MaxAuditBytes: r.int(),
	}
}
