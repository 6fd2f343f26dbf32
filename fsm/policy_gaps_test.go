package fsm

import (
	"fmt"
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
	checkInShadow := func(cost int64) func(calendarJournal) {
		return func(j calendarJournal) {
			j.must(&Charge{Parts: []Part{{Policy: "p", Key: "k", Cost: cost, Shadow: true}}})
		}
	}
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
		"shadow mode that has ended": {
			"  p: {limit: 10, period: month, shadow: true}", func(j calendarJournal) { put(j, quota) }, []GapReason{GapShadow},
		},
		"a part in shadow mode that fits":         {quota, checkInShadow(9), nil},
		"a part in shadow mode that does not fit": {quota, checkInShadow(10), []GapReason{GapShadow}},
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

// The lost cluster may have corrected both periods that had ended before the backup.
func TestRecoveryConcernsEndedPeriods(t *testing.T) {
	j := newAssumingJournal(t, "  p: {limit: 10, period: month}")
	j.use("k", 1)
	j.now = in2027(2, 1, 1)
	j.use("k", 1)
	j.expectGaps(KeysWithPrevious)
	j.must(Recover{Generation: 1 << 40, To: j.now + 1})
	j.now++
	j.expectGaps(AllKeys, GapRecovery)
	j.expectGaps(KeysWithPrevious, GapRecovery)
	j.now = in2027(5, 1, 0) - 1
	j.expectGaps(AllKeys)
	j.expectGaps(KeysWithPrevious, GapRecovery)
	j.now++
	j.expectGaps(KeysWithPrevious)
}

func TestShadowModeIsAGapWhileItLasts(t *testing.T) {
	j := newAssumingJournal(t, "  p: {strategy: gcra, limit: 10, period: 1s, shadow: true, windows: {m: {limit: 10, period: month}}}")
	j.expectGaps(KeysWithPrevious)
	j.now = in2027(8, 1, 0)
	j.expectGaps(AllKeys, GapShadow)
	j.expectGaps(KeysWithPrevious, GapShadow)
}

// The cut is too short for the root to notice it.
func TestRegionReportsTheUseOfAFallback(t *testing.T) {
	const quota = "  p: {limit: 10, period: month, leasing: never%s}"
	for cost, want := range map[int64][]GapReason{1: {GapFallback}, 6: nil} {
		root, region := newAssumingJournal(t, fmt.Sprintf(quota, "")), newJournal(t, DefaultSettings())
		region.now = oneHour // The clock of the region is wrong.
		delegate(root.journal, region, Policies{Put: policiesOfFile(t, fmt.Sprintf(quota, ", fallback: {limit: 5, period: 1h}"))}, 0)
		region.must(ParentLost{Lost: LostContact})
		root.now, region.now = root.now+4000, region.now+4000
		region.must(NewCheck("p", cost, "k"))
		exchangeHomes(root.journal, region, HomeRequest{})
		root.expectGaps(AllKeys, want...)
		root.must(Policies{Put: policiesOfFile(t, fmt.Sprintf(quota, ""))})
		root.expectGaps(AllKeys, want...)

		root.now = in2027(2, 1, 0)
		exchangeHomes(root.journal, region, HomeRequest{}) // The region has been silent since the removal of the fallback.
		root.now += oneHour
		root.expectGaps(KeysWithPrevious, GapFallback)
		root.now = in2027(3, 1, 0)
		root.expectGaps(AllKeys) // This silence began after the removal.
	}
}

func TestDisplacedPeriodIsAGap(t *testing.T) {
	for name, tt := range map[string]struct {
		// pause is the time before each change, and lastLength is the length of the last period.
		pause, lastLength clock.Millis
		changes           int
		want              []GapReason
	}{
		"two changes":                         {oneHour, 30 * dayMillis, 2, nil},
		"three changes":                       {oneHour, 30 * dayMillis, 3, []GapReason{GapForgotten}},
		"three changes with time for exports": {dayMillis + 1, 30 * dayMillis, 3, nil},
		"two changes and a short period":      {oneHour, oneHour, 2, []GapReason{GapForgotten}},
	} {
		t.Run(name, func(t *testing.T) {
			j := newFreeUser(t, "")
			for i := range tt.changes {
				j.now += tt.pause
				length := 30 * dayMillis
				if i == tt.changes-1 {
					length = tt.lastLength
				}
				j.setPeriod(j.now, j.now+length)
				j.use("k", 1)
			}
			j.now += 2 * oneHour
			j.expectGaps(KeysWithPrevious, tt.want...)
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
