package region

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A rootFixture is a root that withholds minimums under testPolicy.
type rootFixture struct {
	RootInputs
	minimums   WithheldMinimums
	generation uint64
	// listsKeys is true if the root can list the keys that have too little left.
	listsKeys bool
}

// newRootFixture returns a root at 105_000 at which the region "eu", with session 1, has long had
// and acknowledged a minimum of 20.
func newRootFixture() *rootFixture {
	f := &rootFixture{RootInputs: RootInputs{Policy: testPolicy, Room: testPolicy.Limit, Now: 50_000}}
	f.FindShortKeys = func(escrow.Credits) (KeySet, bool) { return "", f.listsKeys }
	f.request(Request{Region: "eu", Holder: 1})
	f.ack(1, 1, 50_001)
	f.Now = 105_000
	return f
}

func (f *rootFixture) request(req Request) {
	if m, changed := f.minimums.Reconcile(&f.RootInputs, &req, f.generation+1); changed {
		f.minimums, f.generation = f.minimums.Put(&f.RootInputs, m), max(f.generation, m.Generation)
	}
}

// ack sends a request of "eu" with an acknowledgement.
func (f *rootFixture) ack(h escrow.HolderID, generation uint64, until clock.Millis) {
	f.request(Request{Region: "eu", Holder: h, Acks: []MinimumAck{{Policy: "api", Generation: generation, Until: until}}})
}

// configure changes the policy's minimum, and sends a request of "eu".
func (f *rootFixture) configure(minimum escrow.Credits) {
	f.Policy.Minimum = minimum
	f.request(Request{Region: "eu", Holder: 1})
}

func TestWithheldMinimums(t *testing.T) {
	type capacities [6]escrow.Credits // of the windows at 100_000, 110_000, ... 150_000
	tests := []struct {
		name         string
		change       func(*rootFixture)
		want         capacities
		acknowledged bool // by "eu"
	}{
		{"an unchanged size needs no update", func(f *rootFixture) { f.configure(20) }, capacities{80, 80, 80, 80, 80, 80}, true},
		{"an increase begins with the next window", func(f *rootFixture) { f.configure(30) }, capacities{80, 70, 70, 70, 70, 70}, false},
		{
			"an increase begins at once if the root can list the short keys",
			func(f *rootFixture) {
				f.listsKeys = true
				f.configure(30)
			},
			capacities{70, 70, 70, 70, 70, 70}, false,
		},
		{
			"a change in the request that acknowledges a decrease leaves the old size in the current window",
			func(f *rootFixture) {
				f.listsKeys = true
				f.configure(10)
				f.Now, f.Policy.Minimum = 106_000, 0
				f.ack(1, 2, 105_001)
			},
			capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"no increase begins in a window that an earlier session may have spent",
			func(f *rootFixture) {
				f.listsKeys = true
				f.request(Request{Region: "eu", Holder: 2})
				f.Policy.Minimum = 30
				f.request(Request{Region: "eu", Holder: 2})
			},
			capacities{80, 80, 80, 80, 70, 70}, false,
		},
		{
			"a recovered root withholds what a region has kept",
			func(f *rootFixture) {
				f.minimums, f.OnHold = f.minimums.AfterRecovery(&f.RootInputs, nil), true
				f.request(Request{Region: "eu", Holder: 2, Acks: []MinimumAck{{Policy: "api", Kept: 45}}})
			},
			capacities{55, 55, 55, 55, 55, 55}, false,
		},
		{
			"a recovered root withholds the minimum that a region may have got later",
			func(f *rootFixture) { f.minimums = f.minimums.AfterRecovery(&f.RootInputs, []string{"eu", "us"}) },
			capacities{60, 60, 60, 60, 60, 60}, false,
		},
		{"a decrease waits for the ack", func(f *rootFixture) { f.configure(5) }, capacities{80, 80, 80, 80, 80, 80}, false},
		{
			"an acknowledged decrease begins with the next window",
			func(f *rootFixture) {
				f.configure(5)
				f.ack(1, 2, 105_001)
			},
			capacities{80, 95, 95, 95, 95, 95}, true,
		},
		{
			"a region that is ahead delays a decrease",
			func(f *rootFixture) {
				f.configure(5)
				f.ack(1, 2, 120_001)
			},
			capacities{80, 80, 80, 95, 95, 95}, true,
		},
		{
			"an ack of an older generation frees nothing",
			func(f *rootFixture) {
				f.configure(5)
				f.ack(1, 1, 105_001)
			},
			capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"an ack from another session frees nothing",
			func(f *rootFixture) {
				f.configure(5)
				f.ack(2, 2, 105_001)
			},
			capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"two decreases withhold the largest size",
			func(f *rootFixture) {
				f.configure(10)
				f.configure(5)
			},
			capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"a new session begins after the longest lease",
			func(f *rootFixture) {
				f.Policy.Minimum = 30
				f.request(Request{Region: "eu", Holder: 2})
			},
			capacities{80, 80, 80, 80, 70, 70}, false,
		},
		{
			"a removed region keeps its minimum until it knows",
			func(f *rootFixture) { f.request(Request{Region: "eu", Holder: 1, Removed: true}) }, capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"a destroyed region loses its minimum without an ack",
			func(f *rootFixture) { f.minimums = f.minimums.Revoke(&f.RootInputs, "eu") }, capacities{80, 80, 80, 80, 100, 100}, true,
		},
		{
			"a recovery withholds the minimum until a new ack",
			func(f *rootFixture) { f.minimums = f.minimums.AfterRecovery(&f.RootInputs, nil) }, capacities{80, 80, 80, 80, 80, 80}, false,
		},
		{
			"a second region adds its minimum",
			func(f *rootFixture) { f.request(Request{Region: "us", Holder: 2}) }, capacities{80, 60, 60, 60, 60, 60}, true,
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newRootFixture()
			tt.change(f)
			var got capacities
			for i := range got {
				got[i] = 100 - f.minimums.In(clock.Millis(100_000+10_000*i))
			}
			if got != tt.want {
				t.Errorf("the capacities are %v, want %v", got, tt.want)
			}
			if m, _ := f.minimums.Of("eu"); m.Acknowledged() != tt.acknowledged {
				t.Errorf("Acknowledged() = %t, want %t", m.Acknowledged(), tt.acknowledged)
			}
		})
	}
}

func TestMinimumsStayWithinLimit(t *testing.T) {
	f := newRootFixture()
	f.configure(70)
	f.request(Request{Region: "us", Holder: 2})
	f.request(Request{Region: "ap", Holder: 3})
	for region, want := range map[string]escrow.Credits{"eu": 70, "us": 30, "ap": 0} {
		if m, _ := f.minimums.Of(region); m.Credits != want {
			t.Errorf("region %s has a minimum of %d, want %d", region, m.Credits, want)
		}
	}
}

func TestEndOfMinimum(t *testing.T) {
	// The minimum is set to 0 at 105_000.
	tests := []struct {
		name           string
		acknowledged   bool
		now, steppedAt clock.Millis
		active, ended  bool
	}{
		{name: "not acknowledged", now: 900_000, active: true},
		{name: "its last window runs", acknowledged: true, now: 109_999},
		{name: "its last window has ended", acknowledged: true, now: 110_000, ended: true},
		{name: "a step may have extended that window", acknowledged: true, now: 200_000 + escrow.MaxLease, steppedAt: 200_000},
		{name: "the extension is over", acknowledged: true, now: 200_001 + escrow.MaxLease, steppedAt: 200_000, ended: true},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newRootFixture()
			f.configure(0)
			if tt.acknowledged {
				f.ack(1, 2, 105_001)
			}
			f.Now, f.SteppedAt = tt.now, tt.steppedAt
			if _, active := f.minimums.Active(); active != tt.active {
				t.Errorf("Active() = %t, want %t", active, tt.active)
			}
			if ended := f.minimums.Ended(&f.RootInputs); ended != tt.ended {
				t.Errorf("Ended() = %t, want %t", ended, tt.ended)
			}
		})
	}
}

// A policy has just lost its billing days, so some keys are in months that a region does not know.
func TestMinimumWaitsForFormerBillingMonths(t *testing.T) {
	const day, march = 86_400_000, 59 * 86_400_000
	before, after := escrow.Cadence{Kind: escrow.CalendarMonth, BillingDays: true}, escrow.Cadence{Kind: escrow.CalendarMonth}
	in := &RootInputs{
		Policy: Policy{Cadence: after, Minimum: 5}, Room: 50, Now: 20 * day, Handover: escrow.Handover{}.Change(before, after, 20*day),
		FindShortKeys: func(escrow.Credits) (KeySet, bool) { return "", true },
	}
	if m, _ := (WithheldMinimums{}).Reconcile(in, &Request{Region: "eu", Holder: 1}, 1); m.Credits != 5 || m.From != march {
		t.Errorf("a minimum of %d begins on day %d, want 5 from day %d", m.Credits, m.From/day, march/day)
	}
}
