package fsm

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

const largeQuota = "limit: 1000000, period: month, leasing: {}"

func newAssumingJournal(t *testing.T, policies string) calendarJournal {
	j := calendarJournal{journal: newJournal(t, DefaultSettings())}
	j.now = in2027(1, 10, 0)
	j.must(Policies{Put: policiesOfFile(t, policies)})
	return j
}

// A lostEdge has leased credits of the key k, and has gone silent.
type lostEdge struct {
	id      string
	session escrow.HolderID
	window  clock.Millis
}

// leaseAndCrash lets an edge lease 100 credits of the policy p, and report 10 of them as used.
func (j calendarJournal) leaseAndCrash(id string) lostEdge {
	j.t.Helper()
	x := &Exchange{EdgeID: id, Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "p", Key: "k", Need: 100, Want: 100}}}
	res := j.must(x)
	e := lostEdge{id, res.Session, res.Leases[0].Window.Start}
	if err := j.report(e, 10, 0); err != nil || res.Leases[0].Granted != 100 {
		j.t.Fatalf("the lease is %+v, and the report has returned %v", res.Leases[0], err)
	}
	return e
}

func (j calendarJournal) report(e lostEdge, used, returned escrow.Credits) error {
	lease := LeaseRequest{Policy: "p", Key: "k", Window: e.window, Used: used, Returned: returned}
	return j.apply(&Exchange{EdgeID: e.id, Incarnation: 1, Session: e.session, Seq: 2, Leases: []LeaseRequest{lease}}).Results[0].Err
}

func (j calendarJournal) awaitWriteOffs() {
	j.now += oneHour
	j.sweepAll()
	j.sweepAll()
}

// expectFigures checks the status of the key k under the policy p, and the sums of that policy, before and after a snapshot.
func (j calendarJournal) expectFigures(used, assumed, forgiven escrow.Credits) {
	j.t.Helper()
	for range 2 {
		s, err := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now)
		if err != nil || s.Used != used || s.Assumed != assumed || s.Forgiven != forgiven || s.Remaining != s.Limit-used-assumed {
			j.t.Fatalf("got %+v, %v, want %d used, %d assumed and %d forgiven", s.KeyUsage, err, used, assumed, forgiven)
		}
		_, all := j.m.Policies()
		c := all[slices.IndexFunc(all, func(s PolicyStatus) bool { return s.Name == "p" })].Counters
		if c.LiveAssumed != assumed || forgiven == 0 && c.LiveUsed != used {
			j.t.Fatalf("the sums are %+v, want %d used and %d assumed", c, used, assumed)
		}
		if err := j.m.CheckConsistency(); err != nil {
			j.t.Fatal(err)
		}
		j.reload()
	}
}

func (j calendarJournal) expectRelease(name string, want Released) {
	j.t.Helper()
	previewed, err := j.m.Freeze().PreviewRelease(ReleaseAssumed{name})
	if got := *j.must(ReleaseAssumed{name}).Released; got != want || previewed != want || err != nil {
		j.t.Fatalf("the release has returned %+v, and its plan %+v, %v, want %+v", got, previewed, err, want)
	}
}

func TestLateReportResolvesWrittenOffCredits(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	a, b := j.leaseAndCrash("a"), j.leaseAndCrash("b")
	j.awaitWriteOffs()
	j.expectFigures(20, 180, 0)
	for _, r := range []struct{ used, returned, wantUsed, wantAssumed escrow.Credits }{
		{30, 0, 40, 160},  // The holder may have spent the rest since.
		{10, 0, 40, 160},  // This is an older request.
		{90, 20, 40, 160}, // The holder never had that many.
		{35, 65, 45, 90},
		{35, 65, 45, 90},
	} {
		if err := j.report(a, r.used, r.returned); !errors.Is(err, ErrSession) {
			t.Fatal(err)
		}
		j.expectFigures(r.wantUsed, r.wantAssumed, 0)
	}

	j.now = in2027(2, 1, 0)
	want := usedIn(in2027(1, 1, 0), j.now, 45)
	want.Assumed = 90
	j.expectPrevious("k", want)
	_ = j.report(b, 15, 80)
	want.Used, want.Assumed = 50, 5
	j.expectPrevious("k", want)
	j.expectFigures(0, 0, 0)
}

func TestUnreportedCreditsOfAnEndedPeriodBecomeAssumed(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	j.now = in2027(2, 1, 0) - 1000
	j.leaseAndCrash("a")
	j.now = in2027(2, 1, 0)
	want := usedIn(in2027(1, 1, 0), j.now, 10)
	want.Unreported = 90
	j.expectPrevious("k", want)
	j.awaitWriteOffs()
	want.Assumed, want.Unreported = 90, 0
	j.expectPrevious("k", want)
}

func TestReleaseGivesBackOnlyWhatWasAssumedBefore(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}\n  q: {limit: 500, period: month, counter: p}")
	a := j.leaseAndCrash("a")
	j.awaitWriteOffs()
	j.expectRelease("q", Released{Keys: 1, Units: 90})
	j.expectFigures(10, 0, 0)
	j.expectRelease("p", Released{})
	if s := j.status("k"); s.Released != 90 {
		t.Errorf("the status is %+v, want 90 released units", s.KeyUsage)
	}

	j.leaseAndCrash("b")
	j.awaitWriteOffs()
	j.expectFigures(20, 90, 0)
	_ = j.report(a, 40, 60) // The released units that were admitted count again, and none of the others is freed twice.
	j.expectFigures(50, 90, 0)

	j.expectRelease("p", Released{Keys: 1, Units: 90})
	if d := j.must(NewCheck("p", 1_000_000-50, "k")).Decisions[0]; !d.Allowed || d.Remaining != 0 {
		t.Errorf("the rest of the limit has got %+v", d)
	}
	j.now = in2027(2, 1, 0)
	want := usedIn(in2027(1, 1, 0), j.now, 1_000_000)
	want.Assumed = 90 // They may still have been admitted.
	j.expectPrevious("k", want)
}

func TestRefundsTakeKnownUnitsFirst(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	a := j.leaseAndCrash("a")
	j.awaitWriteOffs()
	j.must(refundOf("", 4, 0))
	j.expectFigures(6, 90, 4)
	j.must(refundOf("", 16, 0))
	j.use("k", 7)
	j.expectFigures(7, 80, 20)
	j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Reset})
	j.use("k", 5)
	_ = j.report(a, 10, 90) // The reset has given those credits back already.
	j.expectFigures(5, 0, 107)
}

func TestFleetLeasesAreAssumed(t *testing.T) {
	j := newAssumingJournal(t, "  p: {limit: 1000, period: month, fleetLeases: true}")
	j.use("k", 3)
	j.must(&FleetLease{Policy: "p", Key: "k", Wants: 200})
	j.expectFigures(3, 200, 0)
	j.expectRelease("p", Released{Keys: 1, Units: 200})
	j.expectFigures(3, 0, 0)
}

func TestRecoveryAssumesLeasedCredits(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+largeQuota+"}")
	j.leaseAndCrash("released")
	j.awaitWriteOffs()
	j.must(ReleaseAssumed{"p"})
	j.leaseAndCrash("a")
	j.must(Recover{Generation: 1 << 40, To: j.now + oneHour})
	j.now += oneHour
	if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != 20 || s.Assumed != 90 {
		t.Errorf("during the hold: %+v", s.KeyUsage)
	}
	j.must(Reopen{All: true})
	j.expectFigures(20, 90, 0)
	j.expectRelease("p", Released{Keys: 1, Units: 90})
	j.expectFigures(20, 0, 0)
}

func TestRecoveryAssumesLeasedCreditsOfATenant(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+strings.Replace(fairPerDay, "1000", "1000000", 1)+"}")
	expectViews := func(when string, used, assumed escrow.Credits) {
		t.Helper()
		if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != used || s.Assumed != assumed {
			t.Errorf("%s: %+v, want %d used and %d assumed", when, s.KeyUsage, used, assumed)
		}
		tenants, err := j.m.Freeze().TenantUsageOf("p", 1)
		if err != nil || tenants.List[0].Used != used || tenants.List[0].Assumed != assumed {
			t.Errorf("%s: the tenants are %+v, %v, want %d used and %d assumed", when, tenants, err, used, assumed)
		}
		if _, all := j.m.Policies(); all[0].Counters.LiveUsed != used || all[0].Counters.LiveAssumed != assumed {
			t.Errorf("%s: the sums are %+v, want %d used and %d assumed", when, all[0].Counters, used, assumed)
		}
	}
	expect := func(when string, used, assumed escrow.Credits) {
		t.Helper()
		expectViews(when, used, assumed)
		j.reload()
		expectViews(when+" and a snapshot", used, assumed)
	}
	j.leaseAndCrash("written off")
	j.awaitWriteOffs()
	j.leaseAndCrash("leased")
	expect("after a write-off", 20, 90)
	for _, generation := range []uint64{1 << 40, 2 << 40} {
		j.must(Recover{Generation: generation, To: j.now})
		j.must(Reopen{All: true})
		expect("after a recovery", 20, 180)
	}
	j.must(refundOf("", 50, 0))
	j.use("k", 5)
	expect("after a refund", 5, 150)
	j.now += dayMillis
	j.use("k", 7)
	expect("in the next window", 7, 0)
}

// The second recovery takes the clock back to the window of the first one, but continues a later window, in which the tenant was idle.
func TestRecoveryAssumesNothingOfAnIdleTenant(t *testing.T) {
	j := newAssumingJournal(t, "  p: {"+strings.Replace(fairPerDay, "1000", "1000000", 1)+"}")
	j.leaseAndCrash("leased")
	first := j.now
	j.must(Recover{Generation: 1 << 40, To: first})
	j.now += dayMillis
	j.must(Reopen{All: true})
	j.must(Recover{Generation: 2 << 40, To: first})
	if _, all := j.m.Policies(); all[0].Counters.LiveAssumed != 0 {
		t.Errorf("the sums are %+v, want no assumed units", all[0].Counters)
	}
}

func TestEstimateOfASketchIsAssumed(t *testing.T) {
	j := newAssumingJournal(t, "  p: {limit: 1000, period: month, maxKeys: 1, onMaxKeys: sketch}")
	j.use("first", 1)
	j.use("k", 30)
	j.use("other", 40)
	j.must(Policies{Put: policiesOfFile(t, "  p: {limit: 1000, period: month, maxKeys: 2, onMaxKeys: sketch}")})
	j.use("k", 2)
	expect := func(key string, used, assumed escrow.Credits) {
		t.Helper()
		if s, _ := j.m.Keys().Describe("p", key, policy.Requested{}, j.now); s.Used != used || s.Assumed != assumed {
			t.Errorf("%s: %+v, want %d used and %d assumed", key, s.KeyUsage, used, assumed)
		}
	}
	expect("k", 2, 30)
	expect("other", 0, 40)
	j.expectRelease("p", Released{Keys: 1, Units: 30, Sketch: true})
	expect("k", 2, 0)
	expect("other", 0, 0)
}

func TestAssumedUnitsWithoutFixedWindows(t *testing.T) {
	for _, name := range []string{"gcra", "slidingWindowLog"} {
		j := newAssumingJournal(t, fmt.Sprintf("  p: {strategy: %s, limit: 100000, period: 8000h, leasing: {}}", name))
		j.leaseAndCrash("a")
		expect := func(when string, used, assumed escrow.Credits) {
			t.Helper()
			j.reload()
			if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != used || s.Assumed != assumed {
				t.Errorf("%s %s: %+v, want %d used and %d assumed", name, when, s.KeyUsage, used, assumed)
			}
		}
		j.must(SetBounds{MaxStateBytes: 1}) // A full state must not turn assumed units into used ones.
		j.now += 2 * escrow.MaxPendingLease
		j.use("k", 5)
		j.must(SetBounds{MaxStateBytes: DefaultSettings().MaxStateBytes})
		expect("after the expiry of a lease", 15, 90)
		if err := j.apply(ReleaseAssumed{"p"}).Results[0].Err; !errors.Is(err, ErrUnsupported) {
			t.Errorf("%s: the release has returned %v", name, err)
		}
		j.must(&AdjustKey{Policy: "p", Key: "k", Kind: Reset})
		j.use("k", 5)
		expect("after a reset", 5, 0)
		j.must(Recover{Generation: 1 << 40, To: j.now})
		if s, _ := j.m.Keys().Describe("p", "k", policy.Requested{}, j.now); s.Used != 5 || s.Assumed < 99_995 {
			t.Errorf("%s after a recovery: %+v", name, s.KeyUsage)
		}
	}
}
