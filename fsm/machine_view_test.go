package fsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// newBusyJournal returns a journal whose policies "api", "tenants" and "locks" each have n keys in use.
func newBusyJournal(t *testing.T, n int) *journal {
	api, tenants, locks := fixed("api", 10, 60_000), fixed("tenants", 1<<20, 60_000), lockPolicy("locks", 1, true)
	api.MaxKeys, tenants.MaxKeys, tenants.Kind = n, n, policy.FairShare
	j := newJournal(t, DefaultSettings(), api, tenants, locks)
	for i := range n {
		key := fmt.Sprint("k", i)
		j.apply(NewCheck("api", 1, key), NewCheck("tenants", 1, key),
			Acquire{Policy: "locks", Key: key, Ticket: idOf("ticket", i), N: 1, TTL: MaxTicketTTL})
	}
	return j
}

// Each read that walks a table reaches checkpoints, and visits nothing after one has failed.
func TestScanStopsAtACheckpoint(t *testing.T) {
	const keys = 4 * visitsPerCheckpoint
	v := newBusyJournal(t, keys).m.Freeze()
	for name, read := range map[string]func(){
		"plan":      func() { v.PreviewPolicies(Policies{Delete: []string{"api"}}) },
		"list":      func() { _, _, _ = v.ListKeys(KeyQuery{Policy: "api", Selection: KeysNearestLimit, MaxKeys: 1}) },
		"tenants":   func() { v.AllTenantUsage(1) },
		"occupancy": func() { _, _ = v.OccupancyOf("locks", "k0") },
	} {
		for _, want := range []error{nil, errors.New("the caller has left")} {
			checkpoints, finished := 0, false
			err := v.Scan(func() error { checkpoints++; return want }, func() error { read(); finished = true; return nil })
			if !errors.Is(err, want) || want == nil && (!finished || checkpoints < 4) || want != nil && (finished || checkpoints != 1) {
				t.Errorf("%s: got %v after %d checkpoints, want %v; finished: %t", name, err, checkpoints, want, finished)
			}
		}
	}
}

// countVisitsOf returns the number of records of the state that f visits.
func countVisitsOf(s *state, f func()) (visits int) {
	for _, table := range tables {
		table.onVisit(s, func() { visits++ })
		defer table.onVisit(s, nil)
	}
	f()
	return visits
}

type brokenWriter struct{}

func (brokenWriter) Write([]byte) (int, error) { return 0, errors.New("the caller has left") }

// The status of a key, which is read while entries wait, walks no table. A snapshot stops when its writer fails.
func TestReadsVisitNoMoreThanTheyNeed(t *testing.T) {
	const keys = 2000
	m := newBusyJournal(t, keys).m
	for _, name := range []string{"api", "tenants", "locks"} {
		var s KeyStatus
		var err error
		visits := countVisitsOf(&m.state, func() { s, err = m.Keys().Describe(name, "k7", policy.Requested{}, 0) })
		if err != nil || s.Used != 1 || name == "locks" && len(s.Holders) != 1 || visits > 100 {
			t.Errorf("%s: got %+v, %v after %d visits", name, s, err, visits)
		}
	}
	v := m.Freeze()
	if visits := countVisitsOf(&v.state, func() { _, _ = v.WriteTo(brokenWriter{}) }); visits > keys {
		t.Errorf("a snapshot that could not be written has visited %d records", visits)
	}
}
