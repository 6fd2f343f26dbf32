package policy

import (
	"crypto/sha256"
	"fmt"
	"strings"
)

// A keySpace is a group of policies that have the same prefix, and would therefore share counters
// in the ThrottleKit contract.
type keySpace struct {
	policies []string
	// node is the prefix as written in the file, or nil if the prefix is only implied by a policy's
	// name.
	node *node
	at   *path
}

// setCounters sets the Counter of each fleetBudget policy, and warns about other policies that would
// share counters in the ThrottleKit contract.
//
// In the contract, a policy stores its counters under prefix:key. The prefix is the policy's own,
// or else the file's default, or else the policy's name. Policies with the same prefix thus share
// counters, and a default prefix makes all policies share them. That is intended for fleetBudget
// policies, which share their budget in tkcoord too. Every other policy has its own counters in
// tkcoord and ignores its prefix, so such policies together admit more than in the contract.
//
// policies must correspond to the fields of limiters, in the same order. defaultPrefix is the
// prefix key of the file's defaults, or nil.
func (t *fileParser) setCounters(policies []Policy, limiters *node, defaultPrefix *field) {
	spaces := map[string]*keySpace{}
	var inOrder []*keySpace
	firstOfPool := map[string]*Policy{} // the first fleetBudget of each pool
	for i := range limiters.fields {
		e, p := &limiters.fields[i], &policies[i]
		prefix, written, at := e.key, (*node)(nil), (*path)(nil)
		own, place := e.node.find("prefix"), config.to("limiters").to(e.key)
		fleet := e.node.find(fleetBudget)
		if fleet != nil { // a fleetBudget's prefix is inside its block
			own, place = fleet.node.find("prefix"), place.to(fleet.key)
		}
		if own != nil {
			if own.node.kind == text {
				prefix, written, at = own.node.value, &own.node, place.to("prefix")
			} else if fleet == nil {
				continue // the prefix is null, or was already reported as not a string
			}
		} else if defaultPrefix != nil {
			prefix, written, at = defaultPrefix.node.value, &defaultPrefix.node, config.to("defaults").to("prefix")
		}
		if fleet != nil {
			t.setCounter(p, prefix, written, at, firstOfPool)
			continue
		}
		s := spaces[prefix]
		if s == nil {
			s = &keySpace{}
			spaces[prefix] = s
			inOrder = append(inOrder, s)
		}
		s.policies = append(s.policies, e.key)
		if written != nil {
			s.node, s.at = written, at
		}
	}
	separateCounters(policies)
	for _, s := range inOrder {
		if len(s.policies) > 1 {
			// Policy names are unique, so a shared prefix is written in the file and s.node is set.
			t.warnOrReject(s.node.line, s.at, "got %v: policies of one prefix (%s) share their counters in the ThrottleKit contract; "+
				"here each policy has its own: remove the prefix", s.node, summarizeNames(s.policies))
		}
	}
}

// setCounter sets the Counter of a fleetBudget policy. written is the prefix as it appears in the file,
// or nil if the prefix is the policy's name. firstOfPool maps each pool to its first policy, and
// setCounter adds to it.
func (t *fileParser) setCounter(p *Policy, prefix string, written *node, at *path, firstOfPool map[string]*Policy) {
	if p.ThrottleKit.Block != fleetBudget {
		return // the policy declares two blocks, which was already reported
	}
	if prefix == "" || len(prefix) > MaxNameLen {
		if written == nil {
			return // the prefix is the policy's name, which was already reported as invalid
		}
		t.warnOrReject(written.line, at, "got %d bytes: a prefix has 1 to %d bytes here, so the budget belongs to this policy alone",
			len(prefix), MaxNameLen)
		prefix = p.Name
	}
	if prefix != p.Name {
		p.Counter = prefix
	}
	o := firstOfPool[prefix]
	if o == nil {
		firstOfPool[prefix] = p
		return
	}
	if o.Cadence.Unit() != p.Cadence.Unit() && o.Cadence.Validate() == nil && p.Cadence.Validate() == nil {
		if written == nil {
			// This policy's prefix is its name, so the file has no prefix here for a warning to
			// point at.
			return
		}
		t.warnings.add(t.file, written.line, at,
			"got %v, the prefix of %s too, whose windows have another length: in the ThrottleKit contract they reset each other's budget; "+
				"here they share none", written, summarizeNames([]string{o.Name}))
	}
}

// separateCounters renames the counters that have the name of a policy other than a fleetBudget, which would
// otherwise share its count with them.
func separateCounters(policies []Policy) {
	isTaken := map[string]bool{}
	for i := range policies {
		isTaken[policies[i].Name] = policies[i].ThrottleKit.Block != fleetBudget
	}
	for i := range policies {
		if p := &policies[i]; isTaken[p.Counter] && p.Counter != "" {
			p.Counter = fmt.Sprintf("%s:%x", fleetBudget, sha256.Sum256([]byte(p.Counter)))
		}
	}
}

// prefix returns the field of the prefix key, or nil if it is absent or not a string.
func (m section) prefix() *field {
	e := m.find("prefix")
	if e != nil && e.node.kind != text {
		m.warnOrReject(e.node.line, m.at.to("prefix"), "got %v: must be a string", &e.node)
		return nil
	}
	return e
}

// summarizeNames lists the first three names, and says how many more there are.
func summarizeNames(names []string) string {
	const few = 3
	shown := make([]string, 0, few)
	for _, n := range names[:min(few, len(names))] {
		shown = append(shown, (*path)(nil).to(n).String())
	}
	if more := len(names) - few; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(shown, ", "), more)
	}
	return strings.Join(shown, ", ")
}
