package policy

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Format encodes valid policies as a version 2 YAML file. It sorts them by name and omits keys that
// have their default value. Parse returns the same policies from the result, without warnings, and
// equal sets of policies give equal bytes.
func Format(policies []Policy) []byte {
	sorted := slices.SortedFunc(slices.Values(policies), func(a, b Policy) int { return strings.Compare(a.Name, b.Name) })
	var b bytes.Buffer
	b.WriteString("version: 2\nlimiters:")
	if len(sorted) == 0 {
		b.WriteString(" {}")
	}
	b.WriteByte('\n')
	for _, p := range sorted {
		fmt.Fprintf(&b, "  %s:\n", formatKey(p.Name))
		formatSettings(&b, settings(p))
	}
	return b.Bytes()
}

// maxImplicitKey is the length in bytes of the longest key that is written without "? " before it.
// YAML allows 1024 characters.
const maxImplicitKey = 1000

// formatSettings writes the keys of one policy, with those of its block last. The block is written
// even if all of its keys have default values, because it determines the policy's kind.
func formatSettings(b *bytes.Buffer, list []setting) {
	for i := 0; i < len(list); {
		block := list[i].block
		indent, empty := "    ", true
		for ; i < len(list) && list[i].block == block; i++ {
			s := list[i]
			if s.isDefault {
				continue
			}
			if block != "" && empty {
				fmt.Fprintf(b, "    %s:\n", block)
				indent = "      "
			}
			if len(s.key) > maxImplicitKey {
				fmt.Fprintf(b, "%s? %s\n%[1]s: %[3]s\n", indent, s.key, s.value)
			} else {
				fmt.Fprintf(b, "%s%s: %s\n", indent, s.key, s.value)
			}
			empty = false
		}
		if block != "" && empty {
			fmt.Fprintf(b, "    %s: {}\n", block)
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
