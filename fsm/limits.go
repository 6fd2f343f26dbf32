package fsm

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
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
