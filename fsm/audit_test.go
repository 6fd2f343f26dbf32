package fsm

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"pgregory.net/rapid"
)

func (j *journal) audits(after uint64) (all []AuditRecord, stats AuditLogStats) {
	stats = j.m.Audits(after, func(a *AuditRecord) bool { all = append(all, *a); return true })
	return all, stats
}

func auditTail(all []AuditRecord) *AuditRecord { return &all[len(all)-1] }

var ann = AuditNote{Who: "ann", Role: "operator", Auth: "certificate", From: "10.0.0.1:5", Node: "n1", Wall: 70, What: "policies"}

// A policy change and its audit record are one command. The record has the old and new definition
// of each policy, even if the change was refused. A command that changes nothing writes no record.
func TestAuditOfPolicies(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("p", 10, 1000), fixed("q", 1, 1000))
	j.now = 50
	higher, fresh := fixed("p", 20, 1000), fixed("r", 5, 1000)
	if res := j.apply(&Audited{
		Command: Policies{Put: []policy.Policy{higher, fresh}, Delete: []string{"q"}}, Note: ann,
	}).Results[0]; res.Err != nil || res.Audit != 1 || res.Version != 2 {
		t.Fatalf("got %+v", res)
	}
	all, _ := j.audits(0)
	if a := all[0]; a.AuditNote != ann || a.At != 50 || a.Index != j.index || len(a.Changes) != 3 ||
		a.Changes[0].Before.Limit != 10 || !a.Changes[0].After.Equal(higher) || a.Changes[1].Before != nil || a.Changes[2].After != nil {
		t.Errorf("got %+v", a)
	}
	if res := j.apply(&Audited{Command: Policies{Put: []policy.Policy{higher}}, Note: ann}).Results[0]; res.Audit != 0 {
		t.Errorf("what changes nothing has record %d", res.Audit)
	}
	lower := fixed("p", 1, 1000)
	if res := j.apply(&Audited{Command: Policies{Put: []policy.Policy{lower}, ExpectVersion: 1}, Note: ann}).Results[0]; res.Err == nil ||
		res.Audit != 2 {
		t.Fatalf("got %+v", res)
	}
	all, _ = j.audits(1)
	if a := auditTail(all); len(all) != 1 || a.Outcome != AuditRefused || a.OutcomeReason() != ErrVersion.Error() ||
		!a.Changes[0].Before.Equal(higher) ||
		!a.Changes[0].After.Equal(lower) {
		t.Errorf("got %+v: %s", all, all[0].OutcomeReason())
	}
	if res := j.apply(&Audited{Command: Policies{Delete: []string{"nobody's"}}, Note: ann}).Results[0]; res.Err == nil || res.Audit != 3 {
		t.Fatalf("got %+v", res)
	}
}

// The size of a record is bounded however many policies change, and the record says how many
// changes it omits.
func TestAuditOfManyPolicies(t *testing.T) {
	j := newJournal(t, DefaultSettings())
	var many []policy.Policy
	for i := range 2000 {
		many = append(many, fixed(fmt.Sprintf("p%d", i), 10, 1000))
	}
	j.apply(&Audited{Command: Policies{Put: many}, Note: ann})
	all, _ := j.audits(0)
	if a := all[0]; len(a.Changes) < 100 || len(a.Changes)+a.OmittedChanges != len(many) || a.size > maxChangeBytes+1000 {
		t.Errorf("%d changes and %d more in %d bytes", len(a.Changes), a.OmittedChanges, a.size)
	}
}

// For any sequence of requests, each ring keeps as many of its newest records as the settings
// allow, and denied requests never evict the records of authorized ones. A snapshot preserves all
// records.
func TestAuditRings(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		s := DefaultSettings()
		s.MaxAudits, s.MaxAuditBytes = rapid.IntRange(1, 40).Draw(t, "records"), rapid.IntRange(1, 5000).Draw(t, "bytes")
		m := New()
		one(t, m, 0, Bootstrap{ClusterID: "c", Settings: s})
		var granted, denied []uint64 // the numbers of all records that were ever written
		for i := range rapid.IntRange(1, 60).Draw(t, "requests") {
			n := AuditNote{
				What: "member remove", On: string(make([]byte, rapid.IntRange(0, 100).Draw(t, "length"))),
				Denied: rapid.IntRange(0, 3).Draw(t, "denied") > 0,
			}
			if number := one(t, m, 0, &Audited{Note: n}).Audit; number != uint64(i+1) {
				t.Fatalf("record %d has number %d", i+1, number)
			} else if n.Denied {
				denied = append(denied, number)
			} else {
				granted = append(granted, number)
			}
		}
		for range 2 {
			var kept [2][]uint64
			last, bytesOf := uint64(0), [2]int{}
			stats := m.Audits(0, func(a *AuditRecord) bool {
				ring := 0
				if a.Denied {
					ring = 1
				}
				if a.Number <= last {
					t.Fatalf("%d comes after %d", a.Number, last)
				}
				last, kept[ring], bytesOf[ring] = a.Number, append(kept[ring], a.Number), bytesOf[ring]+a.size
				return true
			})
			for i, all := range [][]uint64{granted, denied} {
				most, room := s.MaxAudits, s.MaxAuditBytes
				if i == 1 {
					most, room = max(1, most/deniedRingDivisor), room/deniedRingDivisor
				}
				n := len(kept[i])
				if !slices.Equal(kept[i], all[len(all)-n:]) || len(all) > 0 && n == 0 || n > most || n > 1 && bytesOf[i] > room {
					t.Fatalf("ring %d has %v in %d bytes of all %v; room for %d in %d bytes", i, kept[i], bytesOf[i], all, most, room)
				}
			}
			dropped := [2]uint64{uint64(len(granted) - len(kept[0])), uint64(len(denied) - len(kept[1]))}
			if want := (AuditLogStats{uint64(len(granted) + len(denied)), dropped[0], dropped[1], dropped[0] + dropped[1]}); stats != want {
				t.Fatalf("got %+v, want %+v", stats, want)
			}
			if err := m.Check(); err != nil {
				t.Fatal(err)
			}
			var file bytes.Buffer
			if _, err := m.Freeze().WriteTo(&file); err != nil {
				t.Fatal(err)
			}
			var err error
			m, err = Restore(&file)
			if err != nil {
				t.Fatal(err)
			}
		}
	})
}

// An entry whose format is above the cluster version is accepted if it raises the cluster version,
// even if that command is wrapped in Audited.
func TestAuditedRaise(t *testing.T) {
	m := New()
	b := Batch{}
	b.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings(), AuditNote: ann})
	if _, err := m.Apply(1, b.Finish(0, 1), true); err != nil {
		t.Fatal(err)
	}
	m.clusterVersion = 0 // older than the format of the next entry
	b.Reset()
	b.Add(&Audited{Command: RaiseClusterVersion{}, Note: ann})
	if out, err := m.Apply(2, b.Finish(0, 1), true); err != nil || out.Results[0].Audit != 2 || m.ClusterVersion() != OldestFormat {
		t.Errorf("got %+v, %v, cluster version %d", out, err, m.ClusterVersion())
	}
}
