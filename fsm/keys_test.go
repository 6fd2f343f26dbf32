package fsm

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// TestKeysAgreeWithOneCounter changes the limits and counts of a few keys between strict checks, and
// compares every decision with a counter that simply subtracts what is given back.
func TestKeysAgreeWithOneCounter(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		const policyLimit, period = 10, 1000
		p := fixed("api", policyLimit, period)
		p.Plans = policy.Sizes{"pro": {Limit: 25}}
		j := &journal{t: t, m: New()}
		j.apply(Bootstrap{ClusterID: "test", Settings: DefaultSettings(), Policies: []policy.Policy{p}})
		type customer struct {
			limit, used, extra int64
			blocked            bool
		}
		customers := map[string]*customer{"ann": {limit: policyLimit}, "bob": {limit: policyLimit}}
		pick := func(rt *rapid.T) (string, *customer, int64) {
			key := rapid.SampledFrom([]string{"ann", "bob"}).Draw(rt, "key")
			return key, customers[key], rapid.Int64Range(1, 15).Draw(rt, "amount")
		}
		run := func(c Command) Result {
			res := j.apply(c).Results[0]
			if res.Err != nil {
				rt.Fatalf("%+v: %v", c, res.Err)
			}
			return res
		}
		set := func(key string, fields KeyFields, r KeyRecord) {
			run(&SetKeys{Policy: "api", Changes: []KeyChange{{Key: key, Fields: fields, Record: r}}})
		}
		rt.Repeat(map[string]func(*rapid.T){
			"check": func(rt *rapid.T) {
				key, c, cost := pick(rt)
				want := !c.blocked && c.used+cost <= c.limit+c.extra
				if d := run(NewCheck("api", cost, key)).Decisions[0]; d.Allowed != want || d.Limit != c.limit {
					rt.Fatalf("a cost of %d for %+v: %+v", cost, *c, d)
				}
				if want {
					c.used += cost
				}
			},
			"limit": func(rt *rapid.T) {
				key, c, limit := pick(rt)
				set(key, FieldLimit, KeyRecord{Size: policy.Size{Limit: limit}})
				c.limit = limit
			},
			"plan": func(rt *rapid.T) {
				key, c, _ := pick(rt)
				set(key, FieldPlan|FieldLimit, KeyRecord{Plan: "pro"})
				c.limit = 25
			},
			"block": func(rt *rapid.T) {
				key, c, _ := pick(rt)
				set(key, FieldBlock, KeyRecord{BlockedUntil: Forever})
				c.blocked = true
			},
			"unset": func(rt *rapid.T) {
				key, c, _ := pick(rt)
				set(key, AllKeyFields|FieldUnblock, KeyRecord{})
				c.limit, c.blocked = policyLimit, false
			},
			"top up": func(rt *rapid.T) {
				key, c, n := pick(rt)
				run(&AdjustKey{Policy: "api", Key: key, Kind: TopUp, Amount: n})
				c.extra += n
			},
			"refund": func(rt *rapid.T) {
				key, c, n := pick(rt)
				run(&AdjustKey{Policy: "api", Key: key, Kind: Refund, Amount: n})
				c.used = max(0, c.used-n)
			},
			"reset": func(rt *rapid.T) {
				key, c, _ := pick(rt)
				run(&AdjustKey{Policy: "api", Key: key, Kind: Reset})
				c.used = 0
			},
			"next window": func(*rapid.T) {
				j.now += period
				for _, c := range customers {
					c.used, c.extra = 0, 0
				}
			},
			"": func(rt *rapid.T) {
				for key, c := range customers {
					s, err := j.m.Keys().Describe("api", key, policy.Requested{}, j.now)
					if err != nil || s.Used != escrow.Credits(c.used) || s.ToppedUp != escrow.Credits(c.extra) {
						rt.Fatalf("%+v is described as %+v, %v", *c, s, err)
					}
				}
			},
		})
		if err := j.m.Check(); err != nil {
			rt.Fatal(err)
		}
	})
}

// TestListKeysInPages lists keys that have a record, are in use, or both, while the machine changes.
func TestListKeysInPages(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("api", 10, 1000), fixed("other", 10, 1000))
	want := make(map[string]bool)
	for i := range 500 {
		key := fmt.Sprint("user-", i)
		if i%2 == 0 {
			j.apply(&SetKeys{Policy: "api", Changes: []KeyChange{{Key: key, Fields: FieldNote, Record: KeyRecord{Note: "known"}}}})
			want[key] = true
		}
		if i%3 == 0 {
			j.apply(NewCheck("api", 1, key))
			want[key] = true
		}
		j.apply(NewCheck("other", 1, key))
	}
	view := j.m.Freeze()
	defer view.Release()
	j.apply(Policies{Delete: []string{"api"}})

	var got []string
	for q, more := (KeyQuery{Policy: "api", Selection: AllKeys, MaxKeys: 7}), true; more; {
		var page []KeyStatus
		var err error
		page, more, err = view.ListKeys(q)
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range page {
			got, q.From = append(got, s.Key), s.Key+"\x00"
		}
	}
	if !slices.Equal(got, slices.Sorted(maps.Keys(want))) {
		t.Errorf("the pages have %d keys, want each of %d keys once, in order: %v", len(got), len(want), got)
	}
}

// TestKeyRecordsDoNotSlowTheSweep checks that many key records do not keep expired keys of another policy
// in the state, where they would count against its maxKeys.
func TestKeyRecordsDoNotSlowTheSweep(t *testing.T) {
	j := newJournal(t, DefaultSettings(), fixed("customers", 10, 1000), fixed("visitors", 10, 1000))
	for batch := range 60 {
		c := &SetKeys{Policy: "customers"}
		for i := range MaxKeyChanges {
			c.Changes = append(c.Changes, KeyChange{Key: fmt.Sprint(batch, "-", i), Fields: FieldNote, Record: KeyRecord{Note: "known"}})
		}
		j.apply(c, NewCheck("visitors", 1, fmt.Sprint(batch)))
	}
	j.now += 1000
	j.apply(Sweep{})
	if budgets, _ := j.m.Sizes(); budgets != 0 {
		t.Errorf("%d budgets of an ended window are left after a sweep", budgets)
	}
}
