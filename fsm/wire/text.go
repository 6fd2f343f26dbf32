package wire

import (
	"bytes"
	"encoding/json"
	"strings"

	"github.com/tkcoord/tkcoord/policy"
)

// ValidUTF8 replaces invalid UTF-8, which a certificate may contain but a protobuf string may not.
// The result cannot match a policy by accident, because no policy name contains the replacement
// character.
func ValidUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

// Quote formats a name as a JSON string. It truncates a name that is too long to be a policy name.
func Quote(name string) string {
	if len(name) > policy.MaxNameLen {
		name = strings.ToValidUTF8(name[:policy.MaxNameLen], "") + "..."
	}
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	_ = enc.Encode(name) // Encoding a string cannot fail.
	return strings.TrimSuffix(b.String(), "\n")
}
