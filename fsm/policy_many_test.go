package fsm

import (
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// manyPolicies returns a change that adds the maximum number of policies. Their names begin with prefix.
func manyPolicies(b *testing.B, prefix string) (c Policies) {
	f, err := policy.Parse("test", []byte(`version: 2
policies:
  a: {limit: 1, period: month, timezone: Europe/Paris, plans: {pro: {limit: 9}}, blockFor: 1h}
  b: {strategy: gcra, limit: 1, period: 1h}
  c: {limit: 100, period: 1h, overdraft: true}
  d: {limit: 100, period: 1h, fairShare: true}
`))
	if err != nil {
		b.Fatal(err)
	}
	for i := range policy.MaxPolicies {
		p := f.Policies[i%len(f.Policies)]
		p.Name = fmt.Sprintf("tenants/%s/%032d/api", prefix, i)
		c.Put = append(c.Put, p)
	}
	return c
}

// BenchmarkReplaceAllPolicies measures for how long one entry that replaces all policies stalls the log.
// Each policy has usage and a key record.
func BenchmarkReplaceAllPolicies(b *testing.B) {
	old, replacement := manyPolicies(b, "old"), manyPolicies(b, "new")
	for i := range old.Put {
		replacement.Delete = append(replacement.Delete, old.Put[i].Name)
	}
	var batch Batch
	batch.Add(&Audited{Command: replacement, Note: AuditNote{What: "test"}})
	entry := batch.Finish(0, 1)
	for range b.N {
		b.StopTimer()
		j := newJournal(b, DefaultSettings(), old.Put...)
		for _, name := range replacement.Delete {
			check := NewCheck(name, 1, "k")
			record := KeyChange{Key: "vip", Fields: FieldNote, Record: KeyRecord{Note: "note"}}
			j.apply(check, check, &SetKeys{Policy: name, Changes: []KeyChange{record}})
		}
		b.StartTimer()
		if out, err := j.m.Apply(j.index+1, entry, true); err != nil || out.Results[0].Err != nil {
			b.Fatal(err, out.Results)
		}
	}
}
