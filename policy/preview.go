package policy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// ChangeKind says what happens to one policy.
type ChangeKind string

const (
	Add       ChangeKind = "add"
	Update    ChangeKind = "update"
	Delete    ChangeKind = "delete"
	Unchanged ChangeKind = "unchanged"
)

// A Change describes what applying a set of policies does to one policy. The doc tags describe its JSON
// form in the reference of the HTTP API.
type Change struct {
	Kind ChangeKind `json:"kind" doc:"add, update or delete."`
	Name string     `json:"name" doc:"The name of the policy."`
	// Fields lists the keys that differ, in the order of a policy file.
	Fields []FieldChange `json:"fields,omitempty" doc:"The keys of the policy file that differ."`
	// Notes explain the effects of the change on requests.
	Notes []string `json:"notes,omitempty" doc:"The effects of the change on requests."`

	Old Policy `json:"-"` // set for Update, Delete and Unchanged
	New Policy `json:"-"` // set for Add, Update and Unchanged
}

// A FieldChange is a key of a policy file whose value differs, such as limit or
// plans.pro. An empty value means that the policy has no such key.
type FieldChange struct {
	Key string `json:"key"`
	Old string `json:"old,omitempty"`
	New string `json:"new,omitempty"`
}

// RelayPrefix begins the names of the policies that a relay of Envoy Gateway manages; see
// docs/operators/envoy-gateway.md.
const RelayPrefix = "envoy-gateway:"

// IsRelayed reports whether the policy belongs to a relay of Envoy Gateway, and therefore to no
// policy file.
func (p Policy) IsRelayed() bool { return strings.HasPrefix(p.Name, RelayPrefix) }

// Preview returns the changes that turn the current policies into the wanted ones. There is one change
// for each name in either list, sorted by name. Both lists must hold valid policies with unique
// names. A current policy that is not in wanted is deleted if prune is set, or if it was generated
// for a rule that its domain no longer has. Otherwise it is left unchanged. A generated policy
// keeps the name that it has in current, and so its counts; see keepGeneratedNames.
//
// As an exception, a policy of a relay that is not in wanted has no change, so that no file prunes
// it. Use Compare to delete it.
func Preview(current, wanted []Policy, prune bool) []Change {
	old, want := byName(current), byName(wanted)
	maps.DeleteFunc(old, func(name string, p Policy) bool {
		_, isWanted := want[name]
		return p.IsRelayed() && !isWanted
	})
	keepGeneratedNames(old, want)
	return previewByName(old, want, prune)
}

// Compare returns the changes from one set of policies to another. Unlike Preview, it always compares
// the policies that have the same name.
func Compare(before, after []Policy) []Change {
	return previewByName(byName(before), byName(after), true)
}

func previewByName(old, want map[string]Policy, prune bool) []Change {
	var changes []Change
	for name, n := range want {
		o, exists := old[name]
		switch {
		case !exists:
			changes = append(changes, Change{Kind: Add, Name: name, New: n, Fields: diffFields(Policy{}, n), Notes: effectsOfAdding(n)})
		case o.Equal(n):
			changes = append(changes, Change{Kind: Unchanged, Name: name, Old: o, New: n})
		default:
			changes = append(changes, Change{Kind: Update, Name: name, Old: o, New: n, Fields: diffFields(o, n), Notes: effects(o, n)})
		}
	}
	orphan := orphans(old, want)
	for name, o := range old {
		if _, wanted := want[name]; wanted {
			continue
		}
		if prune || orphan[name] {
			changes = append(changes, Change{
				Kind:   Delete,
				Name:   name,
				Old:    o,
				Fields: diffFields(o, Policy{}),
				Notes:  effectsOfDeleting(o),
			})
		} else {
			changes = append(changes, Change{Kind: Unchanged, Name: name, Old: o, New: o, Notes: []string{noteKept}})
		}
	}
	slices.SortFunc(changes, func(a, b Change) int { return strings.Compare(a.Name, b.Name) })
	counts := listCounts(changes)
	for i := range changes {
		if c := &changes[i]; c.Kind == Add || c.Kind == Update {
			c.Notes = slices.Concat(c.Notes, counts.notesOn(c), fractionWarnings(&c.New))
		}
	}
	return changes
}

// fractionWarnings returns a warning if a fraction keeps p, one of its windows or its fallback from ever having room for one unit.
func fractionWarnings(p *Policy) []string {
	fallback, _ := p.FallbackPolicy()
	for _, q := range append([]Policy{*p, fallback}, p.Windows...) {
		if q.Rate.Name != "" && q.Rate.AtOnce() < 1 {
			return []string{"warning: admits nothing, because less than one unit fits at once: lengthen the period, and raise the limit"}
		}
	}
	return nil
}

func byName(policies []Policy) map[string]Policy {
	m := make(map[string]Policy, len(policies))
	for _, p := range policies {
		m[p.Name] = p
	}
	return m
}

// diffFields returns the keys in which two policies differ: first those of n, in order, and then
// those that only o has. The zero Policy has no keys.
func diffFields(o, n Policy) []FieldChange {
	var fields []FieldChange
	olds, news := keysOf(o), keysOf(n)
	oldValues, newValues := valuesByName(olds), valuesByName(news)
	for _, s := range news {
		if was := oldValues[s.name()]; was != s.value {
			fields = append(fields, FieldChange{s.name(), was, s.value})
		}
	}
	for _, s := range olds {
		if newValues[s.name()] == "" {
			fields = append(fields, FieldChange{s.name(), s.value, ""})
		}
	}
	return fields
}

func keysOf(p Policy) []setting {
	if p.Name == "" {
		return nil
	}
	return settings(p)
}

// valuesByName maps the qualified name of each key in list to its value.
func valuesByName(list []setting) map[string]string {
	values := make(map[string]string, len(list))
	for _, s := range list {
		values[s.name()] = s.value
	}
	return values
}

var marks = map[ChangeKind]string{Add: "+", Update: "~", Delete: "-", Unchanged: "="}

// String formats the change as several lines. The first has a mark, the kind and the name. Each
// field follows as "key: old -> new" for an update, or "key: value" otherwise, and then each note
// after a #.
func (c Change) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s %s %s\n", marks[c.Kind], c.Kind, formatKey(c.Name))
	for _, f := range c.Fields {
		if c.Kind == Update {
			fmt.Fprintf(&b, "    %s: %s -> %s\n", f.Key, cmp.Or(f.Old, "none"), cmp.Or(f.New, "none"))
		} else {
			fmt.Fprintf(&b, "    %s: %s\n", f.Key, cmp.Or(f.New, f.Old))
		}
	}
	for _, n := range c.Notes {
		fmt.Fprintf(&b, "    # %s\n", n)
	}
	return b.String()
}

// Summary counts changes: "1 to add, 0 to update, 2 to delete, 7 unchanged".
func Summary(changes []Change) string {
	count := map[ChangeKind]int{}
	for _, c := range changes {
		count[c.Kind]++
	}
	return fmt.Sprintf("%d to add, %d to update, %d to delete, %d unchanged", count[Add], count[Update], count[Delete], count[Unchanged])
}
