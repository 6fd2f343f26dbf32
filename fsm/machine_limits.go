package fsm

import (
	"encoding/binary"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Size limits for commands, log entries and the list of alarms. A command's Validate method checks
// the limits of its fields. The proposer must respect MaxBatchCmds and MaxEntryBytes.
const (
	MaxKeyLen        = escrow.MaxKeyLen // bytes
	MaxEdgeIDLen     = 128              // bytes
	MaxLeaseRequests = 4096             // in one Exchange; also grants or returns in a region's command
	MaxBatchCmds     = 4096             // commands in one entry
	MaxEntryBytes    = 512 << 10        // total bytes of the encoded commands in one entry
	maxNodeIDLen     = 128              // bytes
	maxAlarmKind     = 64               // bytes
	maxDetailLen     = 4096             // bytes in Alarm.Detail
	maxClusterID     = 64               // bytes
	maxAlarms        = 100              // active alarms
	maxPolicyBatch   = 10_000           // policies to put, and policies to delete, in one command
)

// MaxPolicyCommandBytes bounds an encoded command that carries policies. All policies must be able to
// change at once, so such a command may exceed MaxEntryBytes, and then has an entry of its own. The bound
// is enough to replace policy.MaxPolicies policies whose names have the maximum length and are random.
const MaxPolicyCommandBytes = 6 << 20

// CarriesPolicies reports whether MaxPolicyCommandBytes applies to c.
func CarriesPolicies(c Command) bool {
	switch c := c.(type) {
	case *Audited:
		return CarriesPolicies(c.Command)
	case Policies, Mirror, Bootstrap:
		return true
	}
	return false
}

// A FieldError reports that a field of a request is invalid, for example out of range. The request
// was refused, and nothing was charged or granted for it.
type FieldError struct {
	Field string // usually the field's name in the protobuf message
	Value string
	Want  string // describes the allowed values
}

func (e *FieldError) Error() string {
	return fmt.Sprintf("%s: got %s, want %s", e.Field, e.Value, e.Want)
}

func fieldError(field string, value any, want string, args ...any) error {
	v := fmt.Sprint(value)
	if s, ok := value.(string); ok {
		v = fmt.Sprintf("%q", s)
	}
	if len(v) > 80 {
		v = v[:77] + "..."
	}
	return &FieldError{Field: field, Value: v, Want: fmt.Sprintf(want, args...)}
}

// abbreviate shortens a long key for use in an error message.
func abbreviate(key string) string {
	if len(key) > 40 {
		return fmt.Sprintf("%s... (%d bytes)", strings.ToValidUTF8(key[:40], ""), len(key))
	}
	return key
}

// isPrintable reports whether s is valid UTF-8 and contains neither an ASCII control character nor
// U+FFFD.
func isPrintable(s string) bool {
	for _, r := range s {
		if r < 0x20 || r == 0x7f || r == utf8.RuneError {
			return false
		}
	}
	return true
}

// The helpers below check and encode the commands of the ThrottleKit contract. Unlike an Exchange,
// those commands have no sequence numbers: each one is executed as often as it appears in the log,
// unless it is wrapped in an Idempotent or a Sequenced.

// Size limits for the commands that serve the ThrottleKit contract.
const (
	MaxLeaseIDs   = 4096 // in one Heartbeat
	MaxLeaseIDLen = 64   // bytes; no valid lease ID is longer
)

// validateRequest checks the policy name, key and amount of a request. field is the name of the
// amount in errors.
func validateRequest(name, key, field string, amount int64) error {
	if err := checkPolicyName(name); err != nil {
		return err
	}
	if err := checkKey("key", key); err != nil {
		return err
	}
	return checkAmount(field, amount)
}

// checkPolicyName checks only the length of the name, because the ThrottleKit contract requires the
// error "unknown policy" for other invalid names.
func checkPolicyName(name string) error {
	if len(name) > policy.MaxNameLen {
		return fieldError("policy", abbreviate(name), "the name of a policy, at most %d bytes", policy.MaxNameLen)
	}
	return nil
}

// checkKey checks the length and the encoding of a key. The ThrottleKit contract allows an empty
// key.
func checkKey(field, key string) error {
	if len(key) > MaxKeyLen || !utf8.ValidString(key) {
		return fieldError(field, abbreviate(key), "at most %d bytes of valid UTF-8", MaxKeyLen)
	}
	return nil
}

func checkAmount(field string, n int64) error {
	if n < 1 || n > strategy.MaxCost {
		return fieldError(field, n, "1 to %d", int64(strategy.MaxCost))
	}
	return nil
}

func checkLeaseID(field, id string) error {
	if len(id) > MaxLeaseIDLen {
		return fieldError(field, abbreviate(id), "at most %d bytes", MaxLeaseIDLen)
	}
	return nil
}

func appendAmount(b []byte, name, key string, n int64) []byte {
	b = appendString(b, name)
	b = appendString(b, key)
	return binary.AppendUvarint(b, uint64(n))
}

func (r *reader) key() []byte { return r.bytes(MaxKeyLen) }

// amount reads a cost or a number of credits in [1, strategy.MaxCost].
func (r *reader) amount() int64 {
	n := int64(r.count(strategy.MaxCost))
	if n < 1 {
		r.fail("an amount is 0")
	}
	return n
}

func checkMaxDelay(ms int64) error {
	if ms < 0 || ms > strategy.MaxQueue {
		return fieldError("max_delay_ms", ms, "0 to %d", strategy.MaxQueue)
	}
	return nil
}

// An amountView is a decoded FleetLease. policy and key point into the entry.
type amountView struct {
	policy, key []byte
	n           int64
}

func (r *reader) amountView() (v amountView) {
	v.policy, v.key, v.n = r.bytes(policy.MaxNameLen), r.key(), r.amount()
	return v
}

func (r *reader) nonce() (n [16]byte) {
	copy(n[:], r.fixed(len(n)))
	return n
}

func (r *reader) leaseID() []byte { return r.bytes(MaxLeaseIDLen) }

func (r *reader) policyName() string { return r.string(policy.MaxNameLen) }
