package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// drawLog generates a log of n entries with a few commands each, starting with a Bootstrap. It also
// returns the machine that applied the log.
func drawLog(t *rapid.T, n int, settings Settings) (log [][]byte, m *Machine) {
	m = New()
	s := newGenerator(t, m)
	s.wide, s.queues = rapid.Bool().Draw(t, "wide"), true
	entry := func(cmds ...Command) {
		var b Batch
		for _, c := range cmds {
			b.Add(OnBehalfOf(pick(s, "caller", "", "shop", bound.Named("eu").Member("shop")), c))
		}
		log = append(log, b.Finish(s.stamp(), 7))
		out, err := applyAndAudit(m, uint64(2*len(log)), log[len(log)-1])
		if err != nil {
			t.Fatal(err)
		}
		for i, r := range out.Results {
			s.observeResult(cmds[i], r)
		}
	}
	entry(Bootstrap{ClusterID: "c", Settings: settings}, s.initialPolicies())
	for len(log) < n {
		var cmds []Command
		for range s.one("commands", 4) {
			switch c := s.command(); {
			case c != nil:
				cmds = append(cmds, c)
			case s.one("alarm", 2) == 1:
				cmds = append(cmds, Alarm{Kind: "clock", Node: fmt.Sprint(s.one("node", 3)), Clear: s.one("clear", 2) == 1})
			case s.one("sweep", 2) == 1:
				cmds = append(cmds, Sweep{})
			default:
				cmds = append(cmds, Digest{})
			}
		}
		entry(cmds...)
	}
	return log, m
}

// replay applies the entries log[from:to], and returns the journal of each.
func replay(t testing.TB, m *Machine, log [][]byte, from, to int, results bool) (journals [][]JournalLine) {
	t.Helper()
	for i := from; i < to; i++ {
		out, err := m.Apply(uint64(2*(i+1)), log[i], results)
		if err != nil {
			t.Fatal(err)
		}
		journals = append(journals, out.Journal)
	}
	return journals
}

// bytesOf returns the snapshot of a view.
func bytesOf(t testing.TB, v *View) []byte {
	t.Helper()
	var buf bytes.Buffer
	if n, err := v.WriteTo(&buf); err != nil || n != int64(buf.Len()) {
		t.Fatalf("WriteTo() = %d, %v; wrote %d bytes", n, err, buf.Len())
	}
	return buf.Bytes()
}

// TestReplicasAreByteEqual checks that equal logs produce identical snapshots, with and without
// results or a journal, and after a restore at any point. They must also produce identical journals.
func TestReplicasAreByteEqual(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		log, m := drawLog(rt, 25, drawSettings(rt))
		want := bytesOf(t, m.Freeze())

		silent := New()
		replay(t, silent, log, 0, len(log), false)
		if !bytes.Equal(bytesOf(t, silent.Freeze()), want) {
			rt.Fatal("a replica that builds no results differs")
		}

		cut := rapid.IntRange(1, len(log)).Draw(rt, "cut")
		half := New()
		replay(t, half, log, 0, cut, true)
		at := bytesOf(t, half.Freeze())
		restored, err := Restore(bytes.NewReader(at))
		if err != nil {
			rt.Fatal(err)
		}
		if !bytes.Equal(bytesOf(t, restored.Freeze()), at) {
			rt.Fatalf("after %d entries the restored machine differs", cut)
		}
		if got, want := restored.StateUsage(), half.StateUsage(); !reflect.DeepEqual(got, want) {
			rt.Fatalf("after %d entries the restored machine counts %+v, and the original one %+v", cut, got, want)
		}
		half.EnableJournal()
		restored.EnableJournal()
		got, lines := replay(t, restored, log, cut, len(log), false), replay(t, half, log, cut, len(log), true)
		if !reflect.DeepEqual(got, lines) {
			rt.Fatalf("a follower that was restored after %d entries has the journal %+v, and the leader %+v", cut, got, lines)
		}
		if !bytes.Equal(bytesOf(t, restored.Freeze()), want) {
			rt.Fatalf("a replica restored after %d of %d entries differs at the end", cut, len(log))
		}
		if err := restored.CheckConsistency(); err != nil {
			rt.Fatal(err)
		}
		if restored.Freeze().Digest() != m.Freeze().Digest() {
			rt.Fatal("equal bytes have other digests")
		}
	})
}

// TestViewsAreImmutable serializes views in other goroutines while entries are applied. Each view
// must show the state at the time when it was frozen.
func TestViewsAreImmutable(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		log, _ := drawLog(rt, 40, drawSettings(rt))
		m := New()
		var writers sync.WaitGroup
		var views []*View
		var during []*bytes.Buffer // snapshots that were written while entries were applied
		for i := range log {
			replay(t, m, log, i, i+1, i%2 == 0)
			if i%5 != 0 {
				continue
			}
			v, buf := m.Freeze(), new(bytes.Buffer)
			views, during = append(views, v), append(during, buf)
			writers.Go(func() {
				_, _ = v.WriteTo(buf) // writing to a buffer cannot fail
				for range v.Budgets {
					break
				}
			})
			if i%10 == 0 {
				writers.Wait() // let some writers finish before the next entry
			}
		}
		writers.Wait()
		again := New()
		for i, n := 0, 0; i < len(log); i++ {
			replay(t, again, log, i, i+1, false)
			if i%5 != 0 {
				continue
			}
			want := bytesOf(t, again.Freeze())
			if !bytes.Equal(during[n].Bytes(), want) {
				rt.Fatalf("the view of entry %d, written while the log went on, differs", i)
			}
			if !bytes.Equal(bytesOf(t, views[n]), want) {
				rt.Fatalf("the view of entry %d changed later", i)
			}
			n++
		}
	})
}

// TestRepeatsChangeNothing checks that duplicated exchanges, in any order, grant nothing beyond
// what they granted the first time.
func TestRepeatsChangeNothing(t *testing.T) {
	// grew lists the budgets that have more outstanding credits than before. The sweep may have
	// removed some budgets. A tenant may be granted more of what it wants once other tenants have
	// made requests.
	grew := func(before map[string]escrow.Credits, m *Machine) string {
		for name, n := range outOf(m) {
			policyName, _, _ := strings.Cut(name, "/")
			if p := m.lookUpPolicy([]byte(policyName)); n != before[name] && p.Kind != policy.FairShare {
				return fmt.Sprintf("%s has %d out after %d", name, n, before[name])
			}
		}
		return ""
	}
	property.Check(t, func(rt *rapid.T) {
		// Raise the size limits, because a key that is refused at a limit may be accepted a little
		// later.
		wide := roomySettings()
		wide.MaxHolders = 1000
		_, m := drawLog(rt, 10, wide)
		// Keep the sessions alive. Once a session is swept, an exchange that it would have refused
		// starts a new holder.
		cow.EditAll(m.sessions.edges, func(s *session) { s.lastSeenAt = m.now })
		for _, p := range cow.Sorted(m.policies) {
			p.MaxKeys = 1000
		}
		s := newGenerator(rt, m)
		s.now = m.now
		var sent []*Exchange
		for range rapid.IntRange(1, 12).Draw(rt, "exchanges") {
			x := s.exchange()
			x.Leases = onePerBudget(x.Leases)
			onlyAsks := s.one("onlyAsks", 3) > 0
			for i := range x.Leases {
				if onlyAsks {
					x.Leases[i].Used, x.Leases[i].Returned = 0, 0
				}
			}
			r := one(rt, m, m.now, x)
			s.observeResult(x, r)
			before := outOf(m)
			one(rt, m, m.now, x)
			if what := grew(before, m); what != "" {
				rt.Fatalf("%+v again: %s", x, what)
			}
			// The generator may give a number to several exchanges, which an edge never does. Those are not
			// duplicates: each replaces the demand that the other has reported, on which grants depend.
			sent = slices.DeleteFunc(sent, func(earlier *Exchange) bool {
				return earlier.EdgeID == x.EdgeID && earlier.Incarnation == x.Incarnation && earlier.Seq == x.Seq
			})
			if onlyAsks {
				sent = append(sent, x)
			}
		}
		// Replay the exchanges in another order. Totals that were reported in between may have
		// freed credits, which a repeated request may then be granted.
		m2 := thaw(t, m.Freeze())
		for _, x := range sent {
			one(rt, m2, m2.now, x)
		}
		before := outOf(m2)
		for _, x := range rapid.Permutation(sent).Draw(rt, "order") {
			one(rt, m2, m2.now, x)
		}
		if what := grew(before, m2); what != "" {
			rt.Fatalf("repeated in another order: %s", what)
		}
	})
}

// TestDuplicateLeaseRequestIsHarmless checks that a second lease request for the same budget in one
// exchange has exactly the same effect as a separate exchange that follows immediately. The proofs
// for duplicated and reordered exchanges therefore cover it.
func TestDuplicateLeaseRequestIsHarmless(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		_, m := drawLog(rt, 10, drawSettings(rt))
		s := newGenerator(rt, m)
		s.now = m.now
		x := s.exchange()
		for range rapid.IntRange(1, 4).Draw(rt, "more") {
			a := s.ask(x.Session)
			if again := x.Leases[s.one("again", len(x.Leases))]; s.one("same", 4) > 0 {
				a.Policy, a.Key = again.Policy, again.Key
			}
			x.Leases = append(x.Leases, a)
		}
		var single []Command
		for _, a := range x.Leases {
			y := *x
			y.Leases = []LeaseRequest{a}
			single = append(single, &y)
		}
		other := thaw(t, m.Freeze())
		got := one(rt, m, m.now, x)
		out := apply(rt, other, other.now, single...)
		for i, r := range out.Results {
			if fmt.Sprint(got.Err) != fmt.Sprint(r.Err) || got.Session != r.Session {
				rt.Fatalf("%+v: %v, session %d; want %v, %d", x, got.Err, got.Session, r.Err, r.Session)
			}
			if r.Err == nil && (exceedsMaxStateSize(got.Leases[i].Err) || exceedsMaxStateSize(r.Leases[0].Err)) {
				return // The state is measured once for each command, so only separate exchanges count each other's records.
			}
			if r.Err == nil && fmt.Sprint(got.Leases[i]) != fmt.Sprint(r.Leases[0]) {
				rt.Fatalf("%+v: lease request %d got %+v, alone %+v", x, i, got.Leases[i], r.Leases[0])
			}
		}
		if m.Freeze().Digest() != other.Freeze().Digest() {
			rt.Fatalf("%+v leaves another state than its lease requests one by one", x)
		}
	})
}

func exceedsMaxStateSize(err error) bool {
	reached, ok := errors.AsType[*bound.Error](err)
	return ok && reached.Bound == StateBound
}

// onePerBudget keeps one lease request for each budget, as an edge does.
func onePerBudget(requests []LeaseRequest) []LeaseRequest {
	slices.SortStableFunc(requests, func(a, b LeaseRequest) int { return cmp.Compare(a.Policy+"/"+a.Key, b.Policy+"/"+b.Key) })
	return slices.CompactFunc(requests, func(a, b LeaseRequest) bool { return a.Policy == b.Policy && a.Key == b.Key })
}

func outOf(m *Machine) map[string]escrow.Credits {
	sums := map[string]escrow.Credits{}
	for b := range m.Freeze().Budgets {
		sums[b.Policy+"/"+b.Key] = b.Outstanding
	}
	return sums
}

// failAfter is a writer that fails after n bytes.
type failAfter struct{ n int }

func (f *failAfter) Write(b []byte) (int, error) {
	f.n -= len(b)
	if f.n < 0 {
		return 0, io.ErrShortWrite
	}
	return len(b), nil
}

func TestWriteToReportsErrors(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("api", 100, 1000))
	size := len(bytesOf(t, j.m.Freeze()))
	for n := range size {
		if _, err := j.m.Freeze().WriteTo(&failAfter{n}); err == nil {
			t.Fatalf("no error although only %d of %d bytes were taken", n, size)
		}
	}
}
