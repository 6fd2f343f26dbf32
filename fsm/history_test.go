package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/policy"
)

// definitions returns the current policies without their counters.
func (j *journal) definitions() (all []policy.Policy) {
	_, statuses := j.m.Policies()
	return definitionsIn(statuses)
}

func definitionsIn(statuses []PolicyStatus) (all []policy.Policy) {
	for i := range statuses {
		all = append(all, statuses[i].Policy)
	}
	return all
}

// randomChange adds, updates or deletes some of six policies, a few of which have a second window.
func randomChange(random *rand.Rand, current []policy.Policy) (c Policies) {
	for _, n := range random.Perm(6)[:1+random.IntN(3)] {
		p := fixed(fmt.Sprint("p", n), escrow.Credits(1+random.IntN(3)), 60_000)
		if random.IntN(3) == 0 {
			window := fixed("second", 1, 1000)
			window.MaxKeys = 0
			p.Windows = []policy.Policy{window}
		}
		if random.IntN(3) == 0 && slices.ContainsFunc(current, func(q policy.Policy) bool { return q.Name == p.Name }) {
			c.Delete = append(c.Delete, p.Name)
		} else {
			c.Put = append(c.Put, p)
		}
	}
	return c
}

// Every version can be read as it was, also after snapshots and a recovery.
func TestHistoryReconstructsEveryVersion(t *testing.T) {
	j, random := newJournal(t, DefaultSettings()), testenv.Rand(0)
	want, messages := map[uint64][]policy.Policy{0: nil}, map[uint64]string{}
	for i := range 120 {
		note := AuditNote{What: "test", Who: "ann", Message: fmt.Sprint("change ", i)}
		var cmd Command = &Audited{Command: randomChange(random, j.definitions()), Note: note}
		if i == 60 {
			cmd = Recover{Generation: 2, To: j.now, AuditNote: note}
		}
		if err := j.apply(cmd).Results[0].Err; err != nil {
			t.Fatal(err)
		}
		if _, unchanged := want[j.m.policyVersion]; !unchanged {
			want[j.m.policyVersion], messages[j.m.policyVersion] = j.definitions(), note.Message
		}
		if i%25 == 0 {
			j.m = throughSnapshot(t, j.m)
		}
	}
	h := HistoryOf(j.m)
	for version := range h.Current + 2 {
		got, err := h.At(version)
		if policies, existed := want[version]; existed == errors.Is(err, ErrUnknownVersion) ||
			!slices.EqualFunc(definitionsIn(got), policies, policy.Policy.Equal) {
			t.Errorf("version %d: got %v, %v; want %v", version, definitionsIn(got), err, policies)
		}
	}
	for v, policies := range h.Versions() {
		if v.Who != "ann" || v.Message != messages[v.Version] || len(policies) != len(want[v.Version]) {
			t.Errorf("got %+v with %d policies, want %q by ann with %d", v, len(policies), messages[v.Version], len(want[v.Version]))
		}
		delete(messages, v.Version)
	}
	if len(messages) > 0 {
		t.Errorf("versions that are not listed: %v", messages)
	}
}

func throughSnapshot(t *testing.T, m *Machine) *Machine {
	t.Helper()
	var file bytes.Buffer
	view := m.Freeze()
	defer view.Release()
	if _, err := view.WriteTo(&file); err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(&file)
	if err != nil {
		t.Fatal(err)
	}
	return restored
}

func TestHistoryIsBoundedByCount(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	for limit := range escrow.Credits(MaxHistoryVersions + 5) {
		j.apply(Policies{Put: []policy.Policy{fixed("p", limit+1, 1000)}})
	}
	h := HistoryOf(j.m)
	if got, err := h.At(5); h.Oldest() != 5 || err != nil || got[0].Limit != 5 {
		t.Errorf("the oldest version is %d, and version 5 is %v, %v; want version 5 with the limit 5", h.Oldest(), got, err)
	}
	if _, err := h.At(4); !errors.Is(err, ErrUnknownVersion) {
		t.Errorf("a dropped version: got %v, want ErrUnknownVersion", err)
	}
}

// The oldest versions make room for large ones, and the newest is kept whatever its size.
func TestHistoryIsBoundedByBytes(t *testing.T) {
	j := newJournal(t, withMaxStateSize(100*maxHistoryBytes))
	large := &PolicyDefinition{Policy: policy.Policy{Name: "p", Description: strings.Repeat("r", 1<<20/textCopies)}}
	for _, step := range []struct {
		mebibytes int
		oldest    uint64
	}{{30, 0}, {30, 0}, {30, 1}, {70, 3}, {1, 4}} {
		j.m.history.addVersion(1, slices.Repeat([]ReplacedPolicy{{Name: "p", Before: large}}, step.mebibytes), false)
		if h := HistoryOf(j.m); h.Oldest() != step.oldest {
			t.Errorf("at version %d, the oldest is %d, want %d", h.Current, h.Oldest(), step.oldest)
		}
	}
}
