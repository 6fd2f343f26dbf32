package fsm

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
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

// auditedReset returns a reset of a key, with the note and on behalf of the caller.
func auditedReset(caller bound.Owner, note AuditNote) Command {
	return OnBehalfOf(caller, &Audited{Command: &AdjustKey{Policy: "p", Key: "k", Kind: Reset}, Note: note})
}

// A flood of changes to keys displaces neither an operator's record nor the few records of another caller, whether it
// exceeds the bound on records or that on bytes. A region gains nothing by inventing callers.
func TestAuditLogCannotBeFlushed(t *testing.T) {
	for name, length := range map[string]int{"small records": 0, "large records": MaxNoteLen} {
		s := DefaultSettings()
		s.MaxAudits, s.MaxAuditBytes = 20, 4000
		j := newJournal(t, s, fixed("p", 10, 1000), fixed("q", 10, 1000))
		j.apply(auditedReset("helpdesk", AuditNote{What: "first"}))
		j.apply(&Audited{Command: Policies{Delete: []string{"q"}}, Note: AuditNote{What: "second"}})
		for range 8 {
			j.apply(auditedReset("helpdesk", AuditNote{What: "third"}))
		}
		for i := range 100 {
			flood := AuditNote{What: "flood", On: string(make([]byte, length))}
			j.apply(auditedReset(bound.Named("region eu").Member(fmt.Sprint(i)), flood))
			if i == 50 {
				j.restart()
			}
		}
		all, stats := j.audits(0)
		var got []string
		for _, a := range all {
			got = append(got, a.What)
		}
		if !slices.Equal(slices.Compact(got), []string{"first", "second", "third", "flood"}) || all[9].Number != 10 || stats.Dropped < 89 {
			t.Errorf("%s: the log has %q, and %+v", name, got, stats)
		}
	}
}

// For any sequence of requests, each class stays within its bounds and keeps the newest records of each caller. A
// record displaces others only from its own class, and only if that class is full. The log lists all classes in one
// order, and a snapshot preserves it.
func TestAuditClasses(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		s := DefaultSettings()
		s.MaxAudits, s.MaxAuditBytes = rapid.IntRange(1, 40).Draw(rt, "records"), rapid.IntRange(1, 5000).Draw(rt, "bytes")
		p := fixed("p", 10, 1000)
		p.ApplicationRefunds = true
		j := newJournal(t, s, p)
		var before []AuditRecord
		var want AuditLogStats
		for range rapid.IntRange(1, 80).Draw(rt, "requests") {
			class := auditClass(rapid.IntRange(0, int(numAuditClasses)-1).Draw(rt, "class"))
			note := AuditNote{What: "test", On: string(make([]byte, rapid.IntRange(0, 100).Draw(rt, "length")))}
			note.Denied = class == auditOfDenied
			var cmd Command = &Audited{Note: note}
			maxRecords, maxBytes, dropped := s.MaxAudits, s.MaxAuditBytes, &want.Dropped
			switch class {
			case auditOfKeys:
				cmd = auditedReset(rapid.SampledFrom([]bound.Owner{"", "ann", "bob"}).Draw(rt, "caller"), note)
			case auditOfBatches:
				change := KeyChange{Key: "a", Fields: FieldNote, Record: KeyRecord{Note: fmt.Sprint(want.Last)}}
				batch := &Audited{Command: &SetKeys{Policy: "p", Changes: []KeyChange{change, change}}, Note: note}
				cmd = OnBehalfOf(rapid.SampledFrom([]bound.Owner{"", "ann", "bob"}).Draw(rt, "caller"), batch)
			case auditOfApplications:
				reset := &AdjustKey{Policy: "p", Key: "k", Kind: Reset, ByApplication: true}
				cmd = OnBehalfOf(rapid.SampledFrom([]bound.Owner{"eu", "us"}).Draw(rt, "caller"), &Audited{Command: reset, Note: note})
			case auditOfDenied:
				maxRecords, maxBytes, dropped = maxRecords/deniedAuditDivisor, maxBytes/deniedAuditDivisor, &want.DroppedDenied
			}
			j.apply(cmd)
			if rapid.IntRange(0, 9).Draw(rt, "restart") == 0 {
				j.restart()
			}
			all, stats := j.audits(0)
			isWithinBounds := func(records []AuditRecord) bool {
				count, bytes := 0, 0
				for _, a := range records {
					if a.class() == class {
						count, bytes = count+1, bytes+a.size
					}
				}
				return count == 1 || count <= maxRecords && bytes <= maxBytes
			}
			hadRoom := isWithinBounds(append(slices.Clone(before), *auditTail(all)))
			for _, a := range before {
				if slices.ContainsFunc(all, func(b AuditRecord) bool { return b.Number == a.Number }) {
					continue
				}
				*dropped, want.Missed = *dropped+1, want.Missed+1
				isOlder := func(b AuditRecord) bool { return b.class() == class && b.caller == a.caller && b.Number < a.Number }
				if a.class() != class || hadRoom || slices.ContainsFunc(all, isOlder) {
					rt.Fatalf("a record of class %d has displaced %+v", class, a)
				}
			}
			want.Last++
			isSorted := slices.IsSortedFunc(all, func(a, b AuditRecord) int { return int(a.Number) - int(b.Number) })
			if newest := auditTail(all); newest.Number != want.Last || newest.class() != class || !isSorted || !isWithinBounds(all) {
				rt.Fatalf("after record %d of class %d, the log has %+v", want.Last, class, all)
			}
			if stats != want {
				rt.Fatalf("got %+v, want %+v", stats, want)
			}
			before = all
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

// An import has large records, which must not displace those of single changes.
func TestBatchesHaveTheirOwnRetention(t *testing.T) {
	s := DefaultSettings()
	s.MaxAuditBytes = 16 << 10
	j := newJournal(t, s, policiesOfFile(t, "  p: {limit: 10, period: 1h}")...)
	for round, keys := range []int{1, 500, 500, 500, 500} {
		set := &SetKeys{Policy: "p"}
		for i := range keys {
			record := KeyRecord{Size: policy.Size{Limit: 20}}
			set.Changes = append(set.Changes, KeyChange{Key: fmt.Sprint("key-", round, "-", i), Fields: FieldLimit, Record: record})
		}
		j.must(&Audited{Command: set, Note: AuditNote{What: fmt.Sprint("round ", round)}})
	}
	var kept []string
	j.m.Audits(0, func(r *AuditRecord) bool {
		kept = append(kept, r.What)
		return true
	})
	if !slices.Contains(kept, "round 0") || slices.Contains(kept, "round 1") || !slices.Contains(kept, "round 4") {
		t.Errorf("the audit log has %q, want the single change and only the newest batches", kept)
	}
}

func TestStrangersDoNotDisplaceTheDeniedRequestsOfCallers(t *testing.T) {
	s := DefaultSettings()
	s.MaxAudits = 5 * deniedAuditDivisor
	j := newJournal(t, s)
	j.apply(&Audited{Note: AuditNote{What: "test", Who: "shop", Denied: true}})
	for range s.MaxAudits {
		j.apply(&Audited{Note: AuditNote{What: "test", Denied: true}})
	}
	if all, _ := j.audits(0); !slices.ContainsFunc(all, func(a AuditRecord) bool { return a.Who == "shop" }) {
		t.Errorf("the log has only %+v", all)
	}
}
