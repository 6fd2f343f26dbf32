package fsm

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

const dailyWindow = "strategy: gcra, limit: 100, period: 1s, windows: {day: {strategy: fixedWindow, limit: 5, period: 1d}}"

// The sweep may remove a deleted policy before its windows.
func TestWindowOutlastsItsPolicy(t *testing.T) {
	j := newKeyJournal(t, dailyWindow)
	w := new(*j.m.lookUpPolicy([]byte("p@day")))
	j.run(Policies{Delete: []string{"p"}})
	j.wait(1)
	if got := new(j.m.keys.limitOf(w, []byte("ann"), policy.Requested{}, j.now)).credits(w); got != 5 ||
		j.m.keys.guaranteesRoom(w, []byte("ann"), j.now) {
		t.Errorf("the key has a record, or the limit %d and not 5", got)
	}
}

func TestListKeysConsidersAllWindows(t *testing.T) {
	j := newKeyJournal(t, dailyWindow)
	j.expect("bob", "", 9, 5)
	j.wait(5000) // Only the window still counts bob's requests.
	j.expect("ann", "", 2, 2)
	view := j.m.Freeze()
	defer view.Release()
	for selection, want := range map[KeySelection][]string{AllKeys: {"ann", "bob"}, KeysNearestLimit: {"bob", "ann"}} {
		page, _, err := view.ListKeys(KeyQuery{Policy: "p", Selection: selection, MaxKeys: 10})
		var got []string
		for _, s := range page {
			got = append(got, s.Key)
			if len(s.Windows) != 1 || s.Windows[0].Used == 0 {
				t.Errorf("key %q has the windows %+v", s.Key, s.Windows)
			}
		}
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("selection %d: got %q, %v, want %q", selection, got, err, want)
		}
	}
}

// A denial's retry time is not later than the end of a temporary limit, if the request is admitted then.
func TestRetryEndsWithTemporaryLimit(t *testing.T) {
	test := func(t *testing.T, j keyJournal) {
		j.set("low", KeyRecord{Size: policy.Size{Limit: 2}, ExpiresAt: j.now + 700})
		j.set("high", KeyRecord{Size: policy.Size{Limit: 12}, ExpiresAt: j.now + 700})
		j.expect("low", "", 99, 2)
		j.expect("high", "", 99, 12)
		low, described, high := j.decide("low", ""), j.describe("low").Decision, j.decide("high", "")
		if low.RetryAfter != 700 || described.RetryAfter != 700 || high.RetryAfter <= 700 {
			t.Errorf("got %+v and %+v under the lower limit, and %+v under the higher one", low, described, high)
		}
		j.wait(700)
		j.expect("low", "", 99, 8)
	}
	forEachRate(t, "", test)
	test(t, newKeyJournal(t, "strategy: fixedWindow, limit: 10, period: 1h"))
	test(t, newKeyJournal(t, "limit: 10, period: 1h, overdraft: true"))
}

func TestChangeWithPastEndIsRefused(t *testing.T) {
	j := newKeyJournal(t, dailyWindow)
	before, seconds := KeyRecord{Size: policy.Size{Limit: 7}, BlockedUntil: Forever}, j.now/1000+60
	j.set("ann", before)
	for _, fields := range []KeyFields{FieldLimit, FieldBlock} {
		change := KeyChange{Key: "ann", Fields: fields, Record: KeyRecord{Size: before.Size, ExpiresAt: seconds, BlockedUntil: seconds}}
		res := j.apply(&SetKeys{Policy: "p", Changes: []KeyChange{change}}).Results[0]
		if after := j.describe("ann").Record; res.Err == nil || !after.Equal(before) {
			t.Errorf("fields %b: got the error %v and the record %+v", fields, res.Err, after)
		}
	}
	j.set("ann", KeyRecord{Size: before.Size, ExpiresAt: j.now - 1}) // An import may have records that have ended.
}

func TestRefundedUnitIsDescribedAsAvailable(t *testing.T) {
	j := newKeyJournal(t, "strategy: gcra, limit: 3, period: 1s")
	j.run(NewCheck("p", 1, "ann", "ann", "ann"))
	j.adjust("ann", Refund, 1)
	if s, d := j.describe("ann"), j.decide("ann", ""); s.Decision.Allowed != d.Allowed || (s.Remaining > 0) != d.Allowed {
		t.Errorf("the status is %+v, but a check gets %+v", s, d)
	}
}
