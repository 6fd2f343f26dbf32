package fsm

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
)

// expectGaps checks the reasons of the gaps in a list of the policy p, before and after a snapshot.
func (j calendarJournal) expectGaps(selection KeySelection, want ...GapReason) {
	j.t.Helper()
	for range 2 {
		j.sweepAll()
		var got []GapReason
		for _, g := range j.m.Freeze().ListGaps(KeyQuery{Policy: "p", Selection: selection}) {
			got = append(got, g.Reason)
		}
		if !slices.Equal(got, want) {
			j.t.Fatalf("the selection %d has the gaps %v, want %v", selection, got, want)
		}
		j.reload()
	}
}

// Each event happens in January. It must show in the lists that include January, and in no others.
func TestListsShowTheirGaps(t *testing.T) {
	const quota = "  p: {limit: 10, period: month}"
	put := func(j calendarJournal, policies string) { j.must(Policies{Put: policiesOfFile(j.t, policies)}) }
	for name, tt := range map[string]struct {
		policies string
		event    func(calendarJournal)
		want     []GapReason
	}{
		"a new limit": {quota, func(j calendarJournal) { put(j, "  p: {limit: 20, period: month}") }, nil},
		"a key that is not counted": {
			"  p: {limit: 10, period: month, maxKeys: 1, onMaxKeys: allow}",
			func(j calendarJournal) { j.must(NewCheck("p", 1, "other")) }, []GapReason{GapTooManyKeys},
		},
		"a key in the sketch of a further window": {
			"  p: {strategy: gcra, limit: 10, period: 1s, maxKeys: 1, windows: {m: {limit: 10, period: month}}}",
			func(j calendarJournal) { j.must(NewCheck("p", 1, "other")) }, []GapReason{GapTooManyKeys},
		},
		"a key that is denied for lack of room": {
			"  p: {limit: 10, period: month, maxKeys: 1, onMaxKeys: deny}",
			func(j calendarJournal) { j.must(NewCheck("p", 1, "other")) }, nil,
		},
		"a deletion that is rolled back": {quota, func(j calendarJournal) {
			j.must(Policies{Delete: []string{"p"}})
			j.awaitWriteOffs()
			put(j, quota)
		}, []GapReason{GapForgotten}},
		"a change from a rate": {
			"  p: {strategy: gcra, limit: 10, period: 1h}", func(j calendarJournal) { put(j, quota) }, []GapReason{GapForgotten},
		},
		"a recovery": {quota, func(j calendarJournal) { j.must(Recover{Generation: 1 << 40, To: j.now + 1}) }, []GapReason{GapRecovery}},
	} {
		t.Run(name, func(t *testing.T) {
			j := newAssumingJournal(t, tt.policies)
			j.use("k", 1)
			tt.event(j)
			j.now++
			j.expectGaps(AllKeys, tt.want...)
			j.expectGaps(KeysWithPrevious)
			j.now = in2027(2, 1, 0)
			j.expectGaps(AllKeys)
			j.expectGaps(KeysWithPrevious, tt.want...)
			j.now = in2027(4, 1, 0) - 1
			j.expectGaps(KeysWithPrevious, tt.want...)
			j.now++
			j.expectGaps(KeysWithPrevious)
		})
	}
}

func TestGapsAreBoundedAndLoseNoInstant(t *testing.T) {
	gaps := usageGaps{}.with(GapRecovery, 5, 3)
	instants := []clock.Millis{0}
	for i := range clock.Millis(3 * maxGaps) {
		instants = append(instants, 100*dayMillis+i*i*oneHour)
	}
	for _, at := range instants {
		gaps = gaps.with(GapTooManyKeys, at, at)
	}
	covers := func(at clock.Millis) bool {
		return slices.ContainsFunc(gaps, func(g Gap) bool { return g.Reason == GapTooManyKeys && g.Contains(at) })
	}
	isLost := func(at clock.Millis) bool { return !covers(at) }
	if len(gaps) != maxGaps+1 || slices.ContainsFunc(instants, isLost) || covers(50*dayMillis) {
		t.Errorf("the gaps are %v", gaps)
	}
}
