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
		{"the lease has ended", []event{granted, wait(4979)}, 0, 0, ErrNoEscrow},
		{"any reply renews the lease", []event{granted, reply(3000)}, 40, 4999, nil},
		{"the lease ends with the window", []event{granted, reply(9000)}, 40, 998, nil},
		{"a new leader needs a reply", []event{granted, election}, 0, 0, ErrNoEscrow},
		{"a new leader keeps the totals", []event{granted, spend(15), election, reply(1000)}, 25, 4999, nil},
		{"new policies end the lease", []event{granted, newPolicies}, 0, 0, ErrNoEscrow},
		{"a recall leaves nothing available", []event{granted, recalled}, 0, 0, nil},
		{"a recall outlasts a change of the policies", []event{granted, recalled, newPolicies}, 0, 0, nil},
		{"a recall ends with the next grant", []event{granted, recalled, granted}, 40, 4979, nil},
		{"the lease outlasts the loss of the parent", []event{granted, unreachable, wait(1000)}, 40, 3979, nil},
		{"the lease ends without the parent", []event{granted, unreachable, wait(5000)}, 0, 0, ErrParentUnreachable},
		{"a removed region has nothing", []event{granted, removed}, 0, 0, ErrParentUnreachable},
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

func TestRemaining(t *testing.T) {
	f := newFixture()
	f.grant(100_000, 40, 5000)
	f.Take(25)
	f.Grant(1, 10)
	if got := f.Remaining(); got != 45 {
		t.Errorf("Remaining() = %d, want 45: 70 of the parent, less 25 that are spent", got)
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
		name                string
		ttl                 clock.Millis
		parentLeft, granted escrow.Credits
		claim               escrow.Claim
	}{
		{"a small want is met", 5000, 1000, 3, escrow.Claim{Expected: 70, Want: 3}},
		{"a large want gets its part of half", 5000, 1000, 10, escrow.Claim{Expected: 70, Want: 40}},
		{"no lease covers only one request", 5000, 1000, 0, escrow.Claim{Expected: 70, Want: 40, TypicalCost: 6}},
		{"the floor includes what the parent has left", 5000, 108, 5, escrow.Claim{Expected: 70, Want: 40}},
		{"nothing is leased below the floor", 5000, 88, 0, escrow.Claim{Expected: 70, Want: 40}},
		{"a region has no floor", 5000, 0, 10, escrow.Claim{Expected: 70, Want: 40, NoFloor: true}},
		{"the need is exempt", 5000, 0, 40, escrow.Claim{Expected: 10, Need: 40, Want: 40}},
		{"no need exceeds the escrow", 5000, 1000, 40, escrow.Claim{Expected: 10, Need: 41, Want: 90}},
		{"a recall grants nothing", 0, 1000, 0, escrow.Claim{Expected: 10, Need: 1, Want: 3}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture()
			o := f.mustOffer(t, tt.ttl, 0)
			f.ParentLeft = tt.parentLeft
			f.SetExpected(2, 70)
			if got := o.Lease(1, tt.claim, f.Now); got != tt.granted {
				t.Errorf("Lease(1, %+v) granted %d, want %d", tt.claim, got, tt.granted)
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
