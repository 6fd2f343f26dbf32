package region

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

func TestOffer(t *testing.T) {
	// The cases are sequences of these events.
	type event = func(*fixture)
	var (
		granted     = func(f *fixture) { f.grant(100_000, 40, 5000) }
		recalled    = func(f *fixture) { f.grant(100_000, 40, 0) }
		guaranteed  = (*fixture).guarantee
		election    = func(f *fixture) { f.Term++ }
		unreachable = func(f *fixture) { f.Parent.Unreachable = true }
		removed     = func(f *fixture) { f.Parent.Unreachable, f.Parent.Removed = true, true }
		newPolicies = func(f *fixture) { f.Parent.Root.PolicyVersion++ }
	)
	wait := func(ms clock.Millis) event { return func(f *fixture) { f.Now += ms } }
	reply := func(ms clock.Millis) event { return func(f *fixture) { f.reply(ms, rootAt(100_000+ms)) } }
	spend := func(n escrow.Credits) event { return func(f *fixture) { f.Take(n) } }

	tests := []struct {
		name      string
		events    []event
		available escrow.Credits
		ttl       clock.Millis
		err       error
	}{
		{"the ttl is reduced by the round trip", []event{granted}, 40, 4979, nil},
		{"the last millisecond of the lease", []event{granted, wait(4978)}, 40, 1, nil},
		{"the lease has ended", []event{granted, wait(4979)}, 0, 0, ErrPending},
		{"any reply renews the lease", []event{granted, reply(3000)}, 40, 4999, nil},
		{"the lease ends with the window", []event{granted, reply(9000)}, 40, 998, nil},
		{"a new leader waits for a reply", []event{granted, election}, 0, 0, ErrPending},
		{"a new leader keeps the totals", []event{granted, spend(15), election, reply(1000)}, 25, 4999, nil},
		{"new policies end the lease", []event{granted, newPolicies}, 0, 0, ErrPending},
		{"a recall leaves nothing available", []event{granted, recalled}, 0, 0, nil},
		{"an old recall is checked again", []event{granted, recalled, wait(1000)}, 0, 0, ErrPending},
		{"the lease outlasts the loss of the parent", []event{granted, unreachable, wait(1000)}, 40, 3979, nil},
		{"the lease ends without the parent", []event{granted, unreachable, wait(5000)}, 0, 0, ErrParentUnreachable},
		{"a removed region has nothing", []event{guaranteed, granted, removed}, 0, 0, ErrParentUnreachable},

		{"the minimum needs no grant", []event{guaranteed}, 20, 9978, nil},
		{"the minimum adds to a grant", []event{guaranteed, granted}, 60, 4979, nil},
		{"a new leader with a minimum waits for a reply", []event{guaranteed, election}, 0, 0, ErrPending},
		{"the minimum survives an election without the parent", []event{guaranteed, election, unreachable}, 20, 9999, nil},
		{"an ended lease waits for renewal", []event{guaranteed, granted, wait(5000)}, 0, 0, ErrPending},
		{"only the minimum outlasts the lease", []event{guaranteed, granted, spend(30), unreachable, wait(5000)}, 20, 5000, nil},
		{"each window has a new minimum", []event{guaranteed, granted, spend(60), unreachable, wait(10_001)}, 20, 9999, nil},
		{"the bounds are in different windows", []event{guaranteed, wait(9990)}, 0, 0, ErrPending},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			for _, apply := range tt.events {
				apply(f)
			}
			o, err := f.Offer(&f.Inputs)
			if !errors.Is(err, tt.err) || o.Available != tt.available || o.TTL != tt.ttl {
				t.Errorf("Offer() = %d credits for %d ms, %v; want %d for %d ms, %v", o.Available, o.TTL, err, tt.available, tt.ttl, tt.err)
			}
			if err := f.Check(); err != nil {
				t.Error(err)
			}
		})
	}
}

// mustOffer returns the offer after a grant of 40 credits with the given ttl, age ms later.
func (f *fixture) mustOffer(t *testing.T, ttl, age clock.Millis) Offer {
	t.Helper()
	f.grant(100_000, 40, ttl)
	f.Now += age
	o, err := f.Offer(&f.Inputs)
	if err != nil {
		t.Fatal(err)
	}
	return o
}

func TestUndecided(t *testing.T) {
	// The region holds 40 credits, and the parent has reported 30 more.
	tests := []struct {
		name                    string
		ttl, age                clock.Millis
		unreachable, guaranteed bool
		lack, remaining         escrow.Credits
		want                    error // nil is a denial
	}{
		{name: "the parent has enough", ttl: 5000, lack: 30, remaining: 70, want: ErrPending},
		{name: "the parent has too few", ttl: 5000, age: 999, lack: 31, remaining: 70},
		{name: "the parent had too few a second ago", ttl: 5000, age: 1000, lack: 31, remaining: 70, want: ErrPending},
		{name: "the parent recalls its credits", lack: 1},
		{name: "an unreachable parent had enough", ttl: 5000, unreachable: true, lack: 30, remaining: 70, want: ErrParentUnreachable},
		{name: "an unreachable parent had too few", ttl: 5000, age: 3000, unreachable: true, lack: 31, remaining: 70},
		{name: "the region relies on its minimum", ttl: 5000, unreachable: true, guaranteed: true, lack: 1, remaining: 60},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			f.Parent.Unreachable = tt.unreachable
			if tt.guaranteed {
				f.guarantee()
			}
			o := f.mustOffer(t, tt.ttl, tt.age)
			if err := o.UndecidedError(tt.lack); !errors.Is(err, tt.want) {
				t.Errorf("Undecided(%d) = %v, want %v", tt.lack, err, tt.want)
			}
			if got := o.Remaining(); got != tt.remaining {
				t.Errorf("Remaining() = %d, want %d", got, tt.remaining)
			}
		})
	}
}

func TestSpendIsAllOrNothing(t *testing.T) {
	f := newFixture()
	o := f.mustOffer(t, 5000, 0)
	if !o.Spend(30) || o.Spend(11) || !o.Spend(10) || o.Available != 0 || f.Used() != 40 {
		t.Errorf("after spending 30, 11 and 10 of 40 credits, %d are available and %d used; want 0 and 40", o.Available, f.Used())
	}
}

func TestLease(t *testing.T) {
	// The region holds 40 credits. Holder 1 asks; holder 2 expects to need 70.
	tests := []struct {
		name                 string
		ttl                  clock.Millis
		expected, need, want escrow.Credits
		granted              escrow.Credits
	}{
		{"a small want is met", 5000, 10, 1, 3, 3},
		{"a large want gets the need and a ration", 5000, 10, 2, 40, 7},
		{"the ration is rounded up", 5000, 1, 0, 40, 1},
		{"without an expected demand the ration is an equal part", 5000, 0, 2, 40, 22},
		{"the need is met beyond the ration", 5000, 10, 40, 40, 40},
		{"no need exceeds the escrow", 5000, 10, 41, 90, 40},
		{"a recall grants nothing", 0, 10, 1, 3, 0},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			o := f.mustOffer(t, tt.ttl, 0)
			f.SetExpected(1, tt.expected)
			f.SetExpected(2, 70)
			o.Lease(1, tt.need, tt.want)
			if got, _ := f.AllotmentOf(1); got.Granted != tt.granted {
				t.Errorf("Lease(1, %d, %d) granted %d, want %d", tt.need, tt.want, got.Granted, tt.granted)
			}
			if err := f.Check(); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestTreeOutlook(t *testing.T) {
	f := newFixture()
	f.grant(100_000, 40, 5000)
	f.SetExpected(1, 10)
	f.SetExpected(2, 20)
	f.AllHolders = escrow.Outlook{Demand: 90, Holders: 3}
	if got, want := f.TreeOutlook(), (escrow.Outlook{Demand: 90, Holders: 6}); got != want {
		t.Errorf("TreeOutlook() = %+v, want %+v", got, want)
	}
}
