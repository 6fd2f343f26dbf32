package policy

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Format encodes valid policies as a native YAML file. It sorts them by name and omits keys that
// have their default value. Parse returns the same policies from the result, and equal sets of
// policies give equal bytes.
func Format(policies []Policy) []byte {
	var limits, domains bytes.Buffer
	for _, p := range slices.SortedFunc(slices.Values(policies), compareNames) {
		if p.Kind == Domain {
			formatEntry(&domains, p.EnvoyDomain(), settings(p))
		} else {
			formatEntry(&limits, p.Name, settings(p))
		}
	}
	b := []byte("version: 2\n")
	switch {
	case limits.Len() > 0:
		b = append(append(b, "policies:\n"...), limits.Bytes()...)
	case domains.Len() == 0:
		b = append(b, "policies: {}\n"...)
	}
	if domains.Len() > 0 {
		b = append(append(b, "domains:\n"...), domains.Bytes()...)
	}
	return b
}

func compareNames(a, b Policy) int { return strings.Compare(a.Name, b.Name) }

// maxImplicitKey is the length in bytes of the longest key that is written without "? " before it.
// YAML allows 1024 characters.
const maxImplicitKey = 1000

// formatEntry writes one policy or domain with its settings.
func formatEntry(b *bytes.Buffer, name string, list []setting) {
	if len(list) == 0 {
		fmt.Fprintf(b, "  %s: {}\n", formatKey(name))
		return
	}
	fmt.Fprintf(b, "  %s:\n", formatKey(name))
	block := ""
	for _, s := range list {
		if s.isDefault {
			continue
		}
		if s.block != block {
			block = s.block
			fmt.Fprintf(b, "    %s:\n", block)
		}
		indent := "    "
		if block != "" {
			indent += "  "
		}
		if len(s.key) > maxImplicitKey {
			fmt.Fprintf(b, "%s? %s\n%[1]s: %[3]s\n", indent, s.key, s.value)
		} else {
			fmt.Fprintf(b, "%s%s: %s\n", indent, s.key, s.value)
		}
	}
}

// formatKey returns name as a YAML key, quoted only if necessary. It uses Go's quoting, whose
// escapes are a subset of YAML's.
func formatKey(name string) string {
	if plainKey.MatchString(name) {
		return name
	}
	return strconv.Quote(name)
}

// formatText is like formatKey, for a value that must be read as a string. It also quotes what
// another YAML parser may take for a number.
func formatText(s string) string {
	if plainKind(s) != text || s[0] >= '0' && s[0] <= '9' {
		return strconv.Quote(s)
	}
	return formatKey(s)
}
