package fsm

import (
	"math"
	"reflect"
	"sort"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
)

func newKeyRecord() *KeyRecord { return new(KeyRecord) }

func TestRecordPartsDescribeEachField(t *testing.T) {
	fields.Advise(t, "KeyFields and recordParts in fsm/keys_record.go")
	fields.ChangeEach(t, newKeyRecord, func(path string, before, after *KeyRecord) {
		var owners []string
		for _, part := range RecordParts() {
			if !after.hasValuesOf(before, part.Fields) {
				owners = append(owners, part.Name)
			}
		}
		if len(owners) != 1 || after.Equal(*before) {
			t.Errorf("the field %s of KeyRecord belongs to the parts %q, want one part", path, owners)
		}
	})
	for field := KeyFields(1); field < knownKeyFields; field <<= 1 {
		if owners := field.PartNames(); len(owners) != 1 {
			t.Errorf("the value %d of KeyFields changes the parts %q, want one part", field, owners)
		}
	}
	if size := int(reflect.TypeFor[KeyRecord]().Size()); size > fullRecordBytes {
		t.Errorf("a KeyRecord has %d bytes: raise fullRecordBytes in fsm/bounds_sizes.go", size)
	}
}

// recode returns the result of encoding and decoding r.
func recode(r *KeyRecord) (KeyRecord, error) {
	in := reader{buf: appendKeyRecord(nil, r)}
	return in.keyRecord(), in.err
}

func TestKeyRecordCodecDropsNoField(t *testing.T) {
	fields.Advise(t, "appendKeyRecord and reader.keyRecord in fsm/keys_record.go")
	fields.ChangeEach(t, newKeyRecord, func(path string, _, r *KeyRecord) {
		if strings.HasSuffix(path, "ZeroLimit") { // A valid record never has it.
			return
		}
		if got, err := recode(r); err != nil || !reflect.DeepEqual(got, *r) {
			t.Errorf("the field %s: %+v is decoded as %+v, %v", path, *r, got, err)
		}
	})
}

// A value that is valid and cannot be decoded would halt all replicas.
func TestLargestValidRecordIsDecoded(t *testing.T) {
	for field := range reflect.TypeFor[KeyRecord]().Fields() {
		var r KeyRecord
		value := reflect.ValueOf(&r).Elem().FieldByIndex(field.Index)
		set, bound := func(n int) { value.SetString(strings.Repeat("x", n)) }, MaxEntryBytes
		if value.CanInt() {
			set, bound = func(n int) { value.SetInt(int64(n)) }, math.MaxInt>>(64-value.Type().Bits())
		} else if value.Kind() != reflect.String {
			continue
		}
		firstInvalid := sort.Search(bound, func(n int) bool {
			set(n)
			return r.validate() != nil
		})
		set(firstInvalid - 1)
		if firstInvalid == bound {
			t.Errorf("the field %s has no bound: validate it in recordParts in fsm/keys_record.go", field.Name)
		} else if _, err := recode(&r); err != nil {
			t.Errorf("reader.keyRecord refuses the largest valid value of the field %s: %v", field.Name, err)
		}
	}
}

// Each plain part is stored, is ordered by its own events across a snapshot, and outlasts an unset.
func TestPlainPartsAreIndependent(t *testing.T) {
	j := newKeyJournal(t, "limit: 10, period: month, billingPeriods: true, plans: {pro: {limit: 20}}")
	for _, part := range RecordParts() {
		fields.ChangeEach(t, newKeyRecord, func(key string, before, r *KeyRecord) {
			if !part.IsPlain() || r.hasValuesOf(before, part.Fields) {
				return
			}
			if part.Fields == FieldPeriod { // A period needs both of its values.
				r = &KeyRecord{PeriodStart: j.now, PeriodEnd: j.now + 1}
			}
			apply := func(c KeyChange) []IgnoredChange {
				c.Key = key
				return j.run(&SetKeys{Policy: "p", Changes: []KeyChange{c}}).KeysChanged.Ignored
			}
			apply(KeyChange{Fields: part.Fields, Record: *r, EventTime: j.now})
			j.restart()
			ignored := apply(KeyChange{Fields: AllKeyFields, Record: KeyRecord{Plan: "pro"}, EventTime: j.now - 1})
			if len(ignored) != 1 || ignored[0].Fields != part.Fields {
				t.Errorf("of an event before that of the part %s, %+v was ignored", part.Name, ignored)
			}
			want := *r
			want.Plan = "pro"
			j.wantRecord(key, want)
			apply(KeyChange{Fields: PlanAndExceptions})
			j.wait(EventRetention + 1)
			if part.Fields == FieldNote { // A note alone does not keep a record whose plan is removed.
				r = before
			}
			j.wantRecord(key, *r)
			if isKept := j.m.keys.hasRecord(j.m.lookUpPolicy([]byte("p")), []byte(key), j.now); isKept == r.IsZero() {
				t.Errorf("after an unset, the key with the part %s has a record: %t", part.Name, isKept)
			}
			apply(KeyChange{Fields: part.Fields})
			j.wantRecord(key, KeyRecord{})
		})
	}
}

// A record that passes through the table recordParts escapes to the heap, which a charge must avoid.
func TestRecordsAreReadWithoutAllocations(t *testing.T) {
	j := newKeyJournal(t, plannedWindows)
	j.change("short plan pro ; full plan pro note paid expires %d", j.now+1)
	p := j.m.lookUpPolicy([]byte("p"))
	for _, key := range [][]byte{[]byte("short"), []byte("full")} {
		allocations := testing.AllocsPerRun(10, func() {
			j.m.keys.guaranteesRoom(p, key, j.now)
			j.m.keys.limitOf(p, key, policy.Requested{}, j.now)
			j.m.keys.recordOf(p, key, j.now)
		})
		if allocations > 0 {
			t.Errorf("reading the record of %s takes %v allocations", key, allocations)
		}
	}
}
