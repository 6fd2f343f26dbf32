package policy

import (
	"cmp"
	"fmt"

	"github.com/tkcoord/tkcoord/escrow"
)

// A CountID identifies the count of a policy's keys. Policies with the same CountID share their count.
type CountID struct {
	// Counter is the result of Policy.CounterName, and Unit that of Cadence.Unit.
	Counter string
	Unit    escrow.Cadence
	// IsBalance keeps prepaid balances apart from lifetime allowances, which have the same Unit.
	IsBalance bool
}

// CountID returns the identity of the policy's count. It is zero if the policy cannot share its count.
func (p *Policy) CountID() CountID {
	if p.Kind != Limit || !p.HasFixedWindows() || cmp.Or(p.WindowOf, p.FallbackOf) != "" {
		return CountID{}
	}
	return CountID{p.CounterName(), p.Cadence.Unit(), p.IsBalance()}
}

// countMembers lists the names of the policies that draw on each count.
type countMembers map[CountID][]string

// listCounts returns the members of each count after the given changes.
func listCounts(changes []Change) countMembers {
	members := countMembers{}
	for i := range changes {
		if id := changes[i].New.CountID(); id != (CountID{}) {
			members[id] = append(members[id], changes[i].Name)
		}
	}
	return members
}

// notesOn says with which policies the policy of c begins to share its count. It warns if the policy names a counter
// and shares nothing, which is what a misspelt counter or a different period leads to.
func (m countMembers) notesOn(c *Change) []string {
	id := c.New.CountID()
	if id == c.Old.CountID() {
		return nil
	}
	switch members := m[id]; {
	case len(members) > 1:
		return []string{"these policies share the count of each key: " + summarizeNames(members)}
	case c.New.Counter != "" && c.New.ThrottleKit == (Origin{}):
		return []string{fmt.Sprintf("warning: shares its count with no policy, because no other has the counter %q and the same period",
			c.New.Counter)}
	}
	return nil
}
