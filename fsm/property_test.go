package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// TestAgreesWithReference checks that the machine responds like the reference implementation to any
// commands from edges and operators, and that all invariants hold after every entry.
func TestAgreesWithReference(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m, ref := New(), newReference(roomySettings())
		s := newGenerator(t, m)
		seen := witness{windows: map[string]escrow.Window{}, revoked: map[string]bool{}}
		one(t, m, s.now, Bootstrap{ClusterID: "c", Settings: roomySettings()})
		ref.now = s.now
		c := Command(s.initialPolicies())
		for range rapid.IntRange(1, 60).Draw(t, "entries") {
			stamp := s.stamp()
			want, err := ref.apply(m, stamp, c)
			if err != nil {
				t.Fatalf("%+v at %d: %v", c, stamp, err)
			}
			got := one(t, m, stamp, c)
			if err := sameResult(got, want); err != nil {
				t.Fatalf("%+v at %d: %v", c, stamp, err)
			}
			if err := m.CheckConsistency(); err != nil {
				t.Fatalf("after %+v at %d: %v", c, stamp, err)
			}
			if err := seen.check(m); err != nil {
				t.Fatalf("after %+v at %d: %v", c, stamp, err)
			}
			s.observeResult(c, got)
			if s.one("sweep", 6) == 5 {
				for range 64 {
					one(t, m, m.now, nil)
				}
			}
			c = s.command()
		}
	})
}

// one applies an entry with one command, or with none.
func one(t *rapid.T, m *Machine, stamp clock.Millis, c Command) Result {
	var b Batch
	if c != nil {
		b.Add(c)
	}
	out, err := applyAndAudit(m, m.Index()+1, b.Finish(stamp, 1))
	if err != nil {
		t.Fatal(err)
	}
	if c == nil {
		return Result{}
	}
	return out.Results[0]
}

// sameResult compares errors by their kind.
func sameResult(got, want Result) error {
	if !sameError(got.Err, want.Err) || got.Session != want.Session || got.Version != want.Version ||
		len(got.Leases) != len(want.Leases) {
		return fmt.Errorf("got %+v, want %+v", got, want)
	}
	for i := range got.Leases {
		g, w := got.Leases[i], want.Leases[i]
		if !sameError(g.Err, w.Err) {
			return fmt.Errorf("response %d: got %v, want %v", i, g.Err, w.Err)
		}
		g.Err, w.Err = nil, nil
		if g != w {
			return fmt.Errorf("response %d: got %+v, want %+v", i, g, w)
		}
	}
	return nil
}

func sameError(got, want error) bool {
	if _, ok := want.(*FieldError); ok {
		_, ok := errors.AsType[*FieldError](got)
		return ok
	}
	return errors.Is(got, want)
}

// A witness remembers earlier states, and checks the invariants that relate two successive states.
type witness struct {
	now     clock.Millis
	windows map[string]escrow.Window // the latest window of each budget
	revoked map[string]bool          // whether that window was revoked
	holders map[string]escrow.Allotment
}

func (w *witness) check(m *Machine) error {
	if m.now < w.now {
		return fmt.Errorf("the clock ran back from %d to %d", w.now, m.now)
	}
	w.now = m.now
	before := w.holders
	w.holders = map[string]escrow.Allotment{}
	there := map[string]bool{}
	for b := range m.Freeze().Budgets {
		name := b.Policy + "/" + b.Key
		there[name] = true
		old, known := w.windows[name]
		sameWindow := known && b.Window.Start == old.Start
		overlaps := known && !sameWindow && b.Window.Start < old.End && !w.revoked[name]
		if overlaps || sameWindow && b.Window.End < old.End && b.MaxLeaseTTL > 0 || w.revoked[name] && sameWindow && b.MaxLeaseTTL > 0 {
			return fmt.Errorf("%s: window %v after %v", name, b.Window, old)
		}
		w.windows[name], w.revoked[name] = b.Window, b.MaxLeaseTTL == 0
		out := b.Taken // Only a write-off takes credits in this test.
		for _, h := range b.Holders {
			out += h.Granted - h.Returned
			id := fmt.Sprintf("%s in %d of %d", name, b.Window.Start, h.Holder)
			if o := before[id]; h.Granted < o.Granted || h.Returned < o.Returned || h.Used < o.Used {
				return fmt.Errorf("%s: totals %+v after %+v", id, h.Allotment, o)
			}
			w.holders[id] = h.Allotment
		}
		if out != b.Outstanding || out > b.Peak {
			return fmt.Errorf("%s: %d are out of at most %d, counted as %d", name, out, b.Peak, b.Outstanding)
		}
	}
	for name, old := range w.windows {
		if !there[name] && old.End > m.now { // a single entry revoked, ended and swept the window
			w.revoked[name] = true
		}
	}
	return nil
}
