package fsm

import (
	"encoding/binary"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// imageListing returns an image that lists every record that the command generator can create.
func imageListing(m *Machine) *Image {
	img := &Image{}
	for i := range 3 {
		p := PolicyImage{}
		p.Name = fmt.Sprintf("p%d", i)
		img.Policies = append(img.Policies, p)
	}
	for i := range 4 {
		img.Edges = append(img.Edges, EdgeImage{ID: fmt.Sprintf("e%d", i)})
	}
	for id := range m.nextPolicy {
		for i := range 3 {
			key := fmt.Sprintf("k%d", i)
			img.Budgets = append(img.Budgets, BudgetImage{PolicyID: id, BudgetState: BudgetState{Key: key}})
			img.RateStates = append(img.RateStates, RateStateImage{StatesID: id, Key: key})
			img.Accounts = append(img.Accounts, AccountImage{StatesID: id, Key: key})
		}
	}
	for _, fence := range fencesOf(m) {
		img.Slots = append(img.Slots, SlotImage{Fence: fence})
	}
	for id := range cow.Sorted(m.idempotency.responses) {
		img.Replies = append(img.Replies, ReplyImage{ID: IdempotencyKey([]byte(id))})
	}
	return img
}

// A machine that loads an image behaves like the machine from which the image was saved, whatever
// state it had before.
func TestLoadedImageBehavesTheSame(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m, other := New(), New()
		s := newGenerator(t, m)
		s.wide, s.noSketches = rapid.Bool().Draw(t, "wide"), true
		one(t, m, s.now, Bootstrap{ClusterID: "c", Settings: tightSettings()})
		one(t, m, s.now, s.initialPolicies())
		for range rapid.IntRange(1, 40).Draw(t, "entries") {
			c, stamp := s.command(), s.stamp()
			for _, b := range cow.Sorted(m.ledgers.budgets) {
				if m.isOrphaned(b.policy) { // An image has no orphaned budgets, which count against the bound.
					m.SweepAll()
					break
				}
			}
			img := imageListing(m)
			if err := m.Save(img); err != nil {
				t.Fatal(err)
			}
			if s.one("fresh", 8) == 7 {
				other = New()
			}
			if err := other.Load(img); err != nil {
				t.Fatal(err)
			}
			if err := other.CheckConsistency(); err != nil {
				t.Fatal(err)
			}
			m.sweepCursor, other.policyVersion = 0, m.policyVersion // These fields are not part of an image.
			forgetUsageGaps(m)
			got, want := one(t, other, stamp, c), one(t, m, stamp, c)
			if strings.Contains(fmt.Sprint(want.Err), "--max-state-bytes") {
				return // An image has no earlier versions of the policies, which count against that bound.
			}
			if got, want := inFull(c, got), inFull(c, want); got != want {
				t.Fatalf("%+v at %d: got %s, want %s", c, stamp, got, want)
			}
			if sketchTable.len(&m.state) > 0 {
				return // A debit beyond maxKeys is counted in a sketch under any policy, and an image has no sketches.
			}
			a, b := imageListing(m), imageListing(m)
			if err := m.Save(a); err != nil {
				t.Fatal(err)
			}
			if err := other.Save(b); err != nil {
				t.Fatal(err)
			}
			if !reflect.DeepEqual(a, b) {
				t.Fatalf("after %+v at %d:\n%+v\nthe image went on to\n%+v", c, stamp, a, b)
			}
			s.observeResult(c, want)
		}
	})
}

// forgetUsageGaps removes the usage gaps of all policies, which an image omits. They affect no decision,
// but the sweep keeps the record of a deleted policy for longer if the policy has any.
func forgetUsageGaps(m *Machine) {
	var names []string
	for name, p := range cow.Sorted(m.policies) {
		if len(p.gaps) > 0 {
			names = append(names, name)
		}
	}
	for _, name := range names {
		m.editPolicy([]byte(name)).gaps = nil
	}
}

// inFull formats a result, including the values that it points to.
func inFull(c Command, r Result) string {
	return fmt.Sprintf("%v, session %d, answers %+v, version %d, %q", r.Err, r.Session, r.Leases, r.Version, describeRequest(c, r))
}

// Save fails if the machine has a record that the image does not list.
func TestImageMustListAllRecords(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 100))
	j.apply(&Exchange{EdgeID: "e", Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 1, Want: 1}}})
	img := &Image{Policies: make([]PolicyImage, 1), Edges: []EdgeImage{{ID: "e"}}}
	img.Policies[0].Name = "p"
	if err := j.m.Save(img); err == nil {
		t.Errorf("Save(%+v) misses a budget and says nothing", img)
	}
	img.Budgets = []BudgetImage{{PolicyID: 1, BudgetState: BudgetState{Key: "k"}}}
	if err := j.m.Save(img); err != nil || img.Budgets[0].Outstanding != 1 {
		t.Errorf("Save: %v, %+v", err, img.Budgets)
	}
}

// fencesOf returns the fencing tokens of all slots, in the order of the snapshot.
func fencesOf(m *Machine) (all []uint64) {
	for key := range cow.Sorted(m.concurrency.slots) {
		all = append(all, binary.BigEndian.Uint64([]byte(key)))
	}
	return all
}
