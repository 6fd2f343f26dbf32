package fsm

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"iter"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// These constants bound the history of the policies. When a new version exceeds a bound, the oldest
// versions are dropped. The newest one is kept even if it exceeds the bytes alone, so that the
// last change can be undone.
const (
	MaxHistoryVersions = 1000
	// The versions may take maxHistoryBytes of memory, but at most historyPercent of the maximum state size.
	maxHistoryBytes, historyPercent = 64 << 20, 1
	// versionBytes is the memory of a PolicyVersion without Replaced, and replacedBytes is that of a ReplacedPolicy without its name
	// and its definition.
	versionBytes, replacedBytes = 256, 48
)

// historyEngine keeps the recent versions of the policies. A version stores only the definitions that
// it replaced, so a definition is stored once: in the table of policies while it is in force, and here
// afterwards. PolicyHistory reconstructs an old version by undoing the later ones.
type historyEngine struct {
	// m is the machine that owns the engine. It is nil in a View.
	m *Machine
	// versions is keyed by version number. It has one shard, so that it is sorted from oldest to newest.
	versions *cow.Table[PolicyVersion]
}

func newHistoryEngine(m *Machine) historyEngine { return historyEngine{m: m} }

// A PolicyVersion describes the change that created one version of the policies.
type PolicyVersion struct {
	// Version is the policy version after the change, and Previous the one before it. A recovery makes
	// them differ by more than 1.
	Version, Previous uint64
	// At is the time of the change, on the cluster clock.
	At clock.Millis
	// Inherited is true if the change was made to a region's copies of the root's policies.
	Inherited bool
	// Audit is the number of the change's audit record, or 0 if it has none. Who, Role, What, On and
	// Message repeat the fields of that record, which may be dropped before the version is.
	Audit                        uint64
	Who, Role, What, On, Message string
	// Replaced has an element for each policy that was added, updated or deleted, sorted by name. It is
	// immutable.
	Replaced []ReplacedPolicy

	// size is the memory of Replaced, which is more than that of its encoding. It is computed from Replaced.
	size int
}

// A PolicyDefinition is a policy without its counters.
type PolicyDefinition struct {
	policy.Policy
	// Inherited and Local have the same meaning as in PolicyStatus.
	Inherited, Local bool

	message policyMessage
}

// equal reports whether two definitions, which may be nil, are the same.
func (d *PolicyDefinition) equal(other *PolicyDefinition) bool {
	if d == nil || other == nil {
		return d == other
	}
	return d.Policy.Equal(other.Policy) && d.Inherited == other.Inherited && d.Local == other.Local && d.message == other.message
}

// A ReplacedPolicy is the state of one policy before a change.
type ReplacedPolicy struct {
	Name string
	// Before is nil if the change added the policy.
	Before *PolicyDefinition
	// Deleted is true if the change deleted the policy.
	Deleted bool
}

var historyTable = tableSpec[PolicyVersion]{
	name: "policy version", record: recordPolicyVersion, shards: 1,
	table:  func(s *state) **cow.Table[PolicyVersion] { return &s.history.versions },
	append: func(b []byte, _ string, v *PolicyVersion) []byte { return appendPolicyVersion(b, v) },
	read: func(_ *loader, r *reader) ([]byte, *PolicyVersion) {
		v := r.policyVersion()
		return numberKey(v.Version), v
	},
	validate: func(m *Machine, _ string, v *PolicyVersion) error {
		if v.Previous >= v.Version || v.Version > m.policyVersion {
			return fmt.Errorf("policy version %d follows version %d, and the current one is %d", v.Version, v.Previous, m.policyVersion)
		}
		return nil
	},
	size:             func(v *PolicyVersion, _ string) int { return versionBytes + v.size },
	attribution:      func(*PolicyVersion) attribution { return attribution{part: partHistory} },
	hooks:            hooks{ignoredByIdle: true, survivesRecovery: true},
	omittedFromImage: true,
}

// definitionOf returns the definition of the named policy, or nil if no such policy is listed.
func (e *historyEngine) definitionOf(name string) *PolicyDefinition {
	p := e.m.lookUpPolicy([]byte(name))
	if p == nil || !p.isListed() {
		return nil
	}
	return &PolicyDefinition{Policy: p.Policy, Inherited: p.inherited, Local: p.local, message: p.storedMessage()}
}

// beforeChange returns the current state of the policies that c names, for addVersion.
func (e *historyEngine) beforeChange(c Policies) []ReplacedPolicy {
	all := make([]ReplacedPolicy, 0, len(c.Put)+len(c.Delete))
	for i := range c.Put {
		all = append(all, ReplacedPolicy{Name: c.Put[i].Name, Before: e.definitionOf(c.Put[i].Name)})
	}
	for _, name := range c.Delete {
		all = append(all, ReplacedPolicy{Name: name, Before: e.definitionOf(name)})
	}
	slices.SortFunc(all, func(a, b ReplacedPolicy) int { return cmp.Compare(a.Name, b.Name) })
	return slices.CompactFunc(all, func(a, b ReplacedPolicy) bool { return a.Name == b.Name })
}

// addVersion raises the policy version by step and records the new version. before is the result of
// beforeChange, and may include policies that did not change.
func (e *historyEngine) addVersion(step uint64, before []ReplacedPolicy, inherited bool) {
	v := &PolicyVersion{Version: e.m.policyVersion + step, Previous: e.m.policyVersion, At: e.m.now, Inherited: inherited}
	e.m.policyVersion = v.Version
	for _, r := range before {
		after := e.definitionOf(r.Name)
		if r.Before.equal(after) {
			continue
		}
		r.Deleted = after == nil
		v.Replaced = append(v.Replaced, r)
	}
	v.size = sizeOfReplaced(v.Replaced)
	if v.size > maxRecord/2 {
		// A snapshot could not hold the version, and the earlier ones cannot be reconstructed without it.
		e.clear()
		return
	}
	cow.Put(e.versions, numberKey(v.Version), v)
	e.dropOldest()
}

// dropOldest drops versions until the history is within its bounds or has only one version.
func (e *historyEngine) dropOldest() {
	all, bytes, maxBytes := e.list(), 0, min(maxHistoryBytes, e.m.bounds.percent(historyPercent))
	for i := range all {
		bytes += all[i].size
	}
	for ; len(all) > 1 && (len(all) > MaxHistoryVersions || bytes > maxBytes); all = all[1:] {
		bytes -= all[0].size
		cow.Delete(e.versions, numberKey(all[0].Version))
	}
}

// list returns copies of the versions, oldest first.
func (e *historyEngine) list() []PolicyVersion {
	all := make([]PolicyVersion, 0, e.versions.Len())
	for _, v := range cow.Sorted(e.versions) {
		all = append(all, *v)
	}
	return all
}

// clear drops all versions.
func (e *historyEngine) clear() {
	if e.versions.Len() > 0 {
		cow.Clear(e.versions)
	}
}

// attribute notes that the action in an audit record has created the current version.
func (e *historyEngine) attribute(a *AuditRecord) {
	if v := cow.Edit(e.versions, numberKey(e.m.policyVersion)); v != nil {
		v.Audit, v.Who, v.Role, v.What, v.On, v.Message = a.Number, a.Who, a.Role, a.What, a.On, a.Message
	}
}

func sizeOfReplaced(all []ReplacedPolicy) (size int) {
	for i := range all {
		size += replacedBytes + len(all[i].Name)
		if all[i].Before != nil {
			size += sizeOfDefinition(&all[i].Before.Policy)
		}
	}
	return size
}

func (v *PolicyVersion) texts() [5]*string {
	return [...]*string{&v.Who, &v.Role, &v.What, &v.On, &v.Message}
}

func appendPolicyVersion(b []byte, v *PolicyVersion) []byte {
	b = appendNumbers(b, v.Version, v.Previous, v.Audit)
	b = appendBool(binary.AppendUvarint(b, uint64(v.At)), v.Inherited)
	for _, s := range v.texts() {
		b = appendString(b, *s)
	}
	return appendStructs(b, v.Replaced, appendReplaced)
}

func (r *reader) policyVersion() *PolicyVersion {
	v := &PolicyVersion{Version: r.uvarint(), Previous: r.uvarint(), Audit: r.uvarint(), At: r.millis(), Inherited: r.bool()}
	for _, s := range v.texts() {
		*s = r.string(MaxNoteLen)
	}
	v.Replaced = readStructs(r, math.MaxInt32, (*reader).replaced)
	v.size = sizeOfReplaced(v.Replaced)
	return v
}

func appendReplaced(b []byte, r *ReplacedPolicy) []byte {
	if r.Before == nil {
		return appendString(appendBool(b, false), r.Name)
	}
	b = appendPolicy(appendBool(b, true), r.Before.message)
	return appendBool(appendBool(appendBool(b, r.Before.Inherited), r.Before.Local), r.Deleted)
}

func (r *reader) replaced() ReplacedPolicy {
	if existed := r.bool(); !existed {
		return ReplacedPolicy{Name: r.string(policy.MaxNameLen)}
	}
	p, message := r.policy("")
	before := &PolicyDefinition{Policy: p, message: message, Inherited: r.bool(), Local: r.bool()}
	return ReplacedPolicy{Name: before.Name, Before: before, Deleted: r.bool()}
}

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
