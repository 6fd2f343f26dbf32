package policy

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// Bounds of the rules of one domain.
const (
	MaxRuleBytes       = 256 << 10 // of Rules
	maxDescriptorBytes = 1000      // with quotes: YAML has no longer keys
)

// A Rule says what limits the requests with a descriptor. It has at most one of Policy, Deny and Unlimited. With none of
// them these requests are not limited, also if a less exact rule would fit.
type Rule struct {
	Descriptor Descriptor
	Policy     string        // that counts them; the key is made of the values that Descriptor leaves open
	Deny       escrow.Millis // if not 0, the limit is 0 requests in this period
	Unlimited  bool
	Shadow     bool     // requests over the limit are counted as denied, and pass
	Shared     bool     // all values that fit the pattern of the last entry count as one, also in longer rules
	Prepaid    bool     // costs are asked for in advance, so a denied request is not charged
	Name       string   // is told to Envoy
	Replaces   []string // names of rules that do not limit a request to which this one applies
}

// Rules are a list of Rule as one comparable value: a line for each, with tabs between its fields. Of two
// patterns that fit, the earlier one counts.
type Rules string

// RulesOf returns the value for a list.
func RulesOf(all []Rule) Rules {
	var b []byte
	flag := map[bool]string{true: "1"}
	for _, r := range all {
		b = fmt.Appendf(b, "%v\t%s\t%d\t", r.Descriptor, Escape(r.Policy, ""), r.Deny)
		b = fmt.Appendf(b, "%s\t%s\t%s\t%s\t%s", flag[r.Unlimited], flag[r.Shadow], flag[r.Shared], flag[r.Prepaid], Escape(r.Name, ""))
		for _, name := range r.Replaces {
			b = append(b, "\t"+Escape(name, "")...)
		}
		b = append(b, '\n')
	}
	return Rules(b)
}

// All returns the list. Of a value that RulesOf did not make, it may leave something out.
func (s Rules) All() (all []Rule) {
	for line := range strings.SplitSeq(string(s), "\n") {
		f := strings.Split(line, "\t")
		if len(f) < 8 {
			continue
		}
		deny, _ := strconv.ParseInt(f[2], 10, 64) // check finds what is no number
		r := Rule{
			Descriptor: ParseDescriptor(f[0]), Policy: unescape(f[1]), Deny: escrow.Millis(deny),
			Unlimited: f[3] != "", Shadow: f[4] != "", Shared: f[5] != "", Prepaid: f[6] != "", Name: unescape(f[7]),
		}
		for _, name := range f[8:] {
			r.Replaces = append(r.Replaces, unescape(name))
		}
		all = append(all, r)
	}
	return all
}

// check reports the first rule that is not valid.
func (s Rules) check() error {
	if len(s) > MaxRuleBytes {
		return fmt.Errorf("the rules take %d bytes: at most %d are allowed in one domain", len(s), MaxRuleBytes)
	}
	all, seen := s.All(), map[string]bool{}
	if RulesOf(all) != s {
		return errors.New("the rules cannot be read")
	}
	for _, r := range all {
		if err := r.check(seen); err != nil {
			return fmt.Errorf("rule %q: %w", clip(r.Descriptor.String()), err)
		}
	}
	return nil
}

// check reports what is wrong with a rule. seen has the descriptors of the earlier ones, and gets this one.
func (r *Rule) check(seen map[string]bool) error {
	if n := len(strconv.Quote(r.Descriptor.String())); n > maxDescriptorBytes {
		return fmt.Errorf("the descriptor has %d bytes: at most %d are allowed", n, maxDescriptorBytes)
	}
	id := ""
	for _, e := range r.Descriptor {
		if e.Key == "" {
			return errors.New("an entry has no key")
		}
		id += Escape(e.Joined(), ",") + ","
	}
	again := seen[id]
	seen[id] = true
	switch {
	case again:
		return errors.New("an earlier rule has the same descriptor")
	case r.Policy != "" && r.Deny != 0, r.Unlimited && (r.Policy != "" || r.Deny != 0):
		return errors.New("a rule has at most one of policy, deny and unlimited")
	case r.Deny < 0 || r.Deny > escrow.MaxPeriod:
		return fmt.Errorf("the period of %d ms is outside [1, %d]", r.Deny, escrow.MaxPeriod)
	case r.Shared && !r.Descriptor[len(r.Descriptor)-1].Pattern():
		return errors.New("only values with a * can share a limit")
	case !utf8.ValidString(r.Name + " " + strings.Join(r.Replaces, " ")):
		return errors.New("a name is not valid UTF-8")
	case slices.Contains(r.Replaces, ""):
		return errors.New("replaces has an empty name")
	case slices.Contains(r.Replaces, r.Name):
		return errors.New("the rule replaces itself")
	case r.Policy != "":
		return checkName(r.Policy)
	}
	return nil
}

// orphans returns the names of the policies that were made for rules which the wanted domains no longer have.
func orphans(current, wanted map[string]Policy) map[string]bool {
	gone := map[string]bool{}
	for name := range wanted {
		for _, r := range current[name].Rules.All() {
			if r.Policy == ruleName(name, r.Descriptor) {
				gone[r.Policy] = true
			}
		}
	}
	keep := func(s Rules) {
		for _, r := range s.All() {
			delete(gone, r.Policy)
		}
	}
	for _, p := range wanted {
		keep(p.Rules)
	}
	for name, p := range current {
		if _, replaced := wanted[name]; !replaced {
			keep(p.Rules)
		}
	}
	return gone
}
