package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"iter"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// ErrUnknownVersion means that the history does not have the requested version of the policies.
var ErrUnknownVersion = errors.New("unknown version of the policies")

// A PolicyHistory is a copy of the current policies and of their recent versions. It shares no mutable
// memory with the machine, so it can be read while the machine applies entries.
type PolicyHistory struct {
	// Current is the current policy version.
	Current uint64

	versions    []PolicyVersion // oldest first
	definitions []*PolicyDefinition
}

// HistoryOf returns the history of the policies of m. Its cost is proportional to the number of policies
// and versions, not to the size of the changes.
func HistoryOf(m *Machine) *PolicyHistory {
	h := &PolicyHistory{Current: m.policyVersion, versions: m.history.list()}
	for name := range cow.Sorted(m.policies) {
		if d := m.history.definitionOf(name); d != nil {
			h.definitions = append(h.definitions, d)
		}
	}
	return h
}

// Oldest returns the oldest version that At can reconstruct. It is 0, the version without any policy,
// until the history drops a version.
func (h *PolicyHistory) Oldest() uint64 {
	if len(h.versions) == 0 {
		return h.Current
	}
	return h.versions[0].Previous
}

// Versions yields the versions from newest to oldest, each with the policies of that version by name.
// The caller must not modify either, and the map is valid only until the next iteration.
func (h *PolicyHistory) Versions() iter.Seq2[*PolicyVersion, map[string]*PolicyDefinition] {
	return func(yield func(*PolicyVersion, map[string]*PolicyDefinition) bool) {
		policies := h.currentByName()
		for i := len(h.versions) - 1; i >= 0 && yield(&h.versions[i], policies); i-- {
			h.versions[i].undo(policies)
		}
	}
}

// At returns the policies of a version, sorted by name and without counters. It fails with
// ErrUnknownVersion if the version was dropped, does not exist yet, or was skipped by a recovery.
func (h *PolicyHistory) At(version uint64) ([]PolicyStatus, error) {
	if err := h.checkKnown(version); err != nil {
		return nil, err
	}
	policies := h.currentByName()
	for i := len(h.versions) - 1; i >= 0 && h.versions[i].Version > version; i-- {
		h.versions[i].undo(policies)
	}
	all := make([]PolicyStatus, 0, len(policies))
	for _, d := range policies { // any order: the result is sorted
		all = append(all, PolicyStatus{Policy: d.Policy, Inherited: d.Inherited, Local: d.Local})
	}
	slices.SortFunc(all, func(a, b PolicyStatus) int { return cmp.Compare(a.Name, b.Name) })
	return all, nil
}

func (h *PolicyHistory) checkKnown(version uint64) error {
	switch {
	case version > h.Current:
		return fmt.Errorf("%w: got %d, and the current version is %d", ErrUnknownVersion, version, h.Current)
	case version < h.Oldest():
		return fmt.Errorf("%w: got %d, and the oldest version that the history still has is %d", ErrUnknownVersion, version, h.Oldest())
	}
	for i := range h.versions {
		if v := &h.versions[i]; v.Previous < version && version < v.Version {
			return fmt.Errorf("%w: got %d, but a recovery went from version %d to %d", ErrUnknownVersion, version, v.Previous, v.Version)
		}
	}
	return nil
}

func (h *PolicyHistory) currentByName() map[string]*PolicyDefinition {
	policies := make(map[string]*PolicyDefinition, len(h.definitions))
	for _, d := range h.definitions {
		policies[d.Name] = d
	}
	return policies
}

// undo turns the policies of v into those of the previous version.
func (v *PolicyVersion) undo(policies map[string]*PolicyDefinition) {
	for _, r := range v.Replaced {
		if r.Before == nil {
			delete(policies, r.Name)
		} else {
			policies[r.Name] = r.Before
		}
	}
}
