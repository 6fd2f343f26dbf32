package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// Settings are cluster-wide parameters. They are fixed when the cluster is bootstrapped, because
// all nodes and edges must use the same values.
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
	// session. The sessions of regions never expire. A removed session's credits stay outstanding
	// until their windows end.
	SessionIdle clock.Millis
	// The next four fields bound the size of the state. Once a bound is reached, a command, key or
	// lease request that needs another record is refused with ErrExhausted.
	MaxBudgets int // per-key records, such as budgets and rate states, over all policies
	MaxEdges   int // sessions
	MaxHolders int // holders of one budget in one window
	// MaxResponses is the number of stored decisions at which new Idempotent commands are refused.
	// One response with many decisions may take the total above it. Each decision takes about 150
	// bytes of memory, and is kept for IdempotencyTTL.
	MaxResponses int
	// MaxAudits and MaxAuditBytes bound the number and the total size of the retained audit
	// records. The oldest records are dropped first, and the newest one is always kept. Records of
	// denied requests are retained separately, up to a tenth of each bound.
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
