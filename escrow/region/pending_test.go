package region

import (
	"errors"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// newPendingFixture returns a region that has requested 100 pending units at 1000 and got them at
// 1100, in a term that began at 50,000 on the parent's clock.
func newPendingFixture() *fixture {
	f := &fixture{Inputs: Inputs{MaxLeaseTTL: escrow.MaxPendingLease, Parent: new(ParentState), Term: 1}}
	f.replyAt(1100, pendingGrant(50_000, 100, 5000))
	return f
}

func pendingGrant(start clock.Millis, granted escrow.Credits, ttl clock.Millis) *Grant {
	return &Grant{
		Window: escrow.Window{Start: start, End: start + 10_000}, Granted: granted, TTL: ttl,
		Upstream: Upstream{ParentLeft: 1000, Refill: Refill{RefillTime: 1000, ReportWithin: 100}},
	}
}

// replyAt applies a reply that took 100 ms, with the grant g unless g is nil.
func (f *fixture) replyAt(now clock.Millis, g *Grant) {
	f.Now = now
	f.Parent.ApplySample(RootClock{RootStamp: now + 49_000, Latest: now + 49_000}, f.Term, now-100, now)
	if g != nil {
		f.ApplyGrant(&f.Inputs, g)
	}
}

func TestPendingOffer(t *testing.T) {
	for _, c := range []struct {
		name      string
		change    func(*fixture)
		ttl       clock.Millis
		available escrow.Credits
		err       error
	}{
		{"the deadline counts from the request", func(*fixture) {}, 4899, 100, nil},
		{"a clock sample renews nothing", func(f *fixture) { f.replyAt(4000, nil) }, 1999, 100, nil},
		{"after the deadline", func(f *fixture) { f.replyAt(5999, nil) }, 0, 0, ErrNoEscrow},
		{"a grant renews", func(f *fixture) { f.replyAt(4000, pendingGrant(50_000, 150, 5000)) }, 4899, 150, nil},
		{"an older total does not", func(f *fixture) { f.replyAt(4000, pendingGrant(50_000, 90, 5000)) }, 1999, 100, nil},
		{"an older term does not", func(f *fixture) { f.replyAt(4000, pendingGrant(49_000, 500, 5000)) }, 1999, 100, nil},
		{"a later term replaces the credits", func(f *fixture) { f.replyAt(9000, pendingGrant(58_000, 7, 5000)) }, 4899, 7, nil},
		{"a new leader", func(f *fixture) { f.Term++; f.replyAt(1200, nil) }, 0, 0, ErrNoEscrow},
		{"a recall", func(f *fixture) { f.replyAt(1200, pendingGrant(50_000, 100, 0)) }, 0, 0, nil},
		{"a removed region", func(f *fixture) { f.Parent.Removed = true }, 0, 0, ErrNoEscrow},
		{"an unreachable parent", func(f *fixture) { f.Parent.Unreachable, f.Now = true, 5999 }, 0, 0, ErrParentUnreachable},
		{"the region's own maximum", func(f *fixture) { f.MaxLeaseTTL = 300 }, 300, 100, nil},
	} {
		f := newPendingFixture()
		c.change(f)
		if o, err := f.Offer(&f.Inputs); o.TTL != c.ttl || o.Available != c.available || !errors.Is(err, c.err) {
			t.Errorf("%s: TTL %d, %d available, error %v; want %d, %d, %v", c.name, o.TTL, o.Available, err, c.ttl, c.available, c.err)
		}
	}
}

func TestExpiredHolderCountsAsUsed(t *testing.T) {
	f := newPendingFixture()
	f.Grant(1, 60)
	if err := f.Report(1, 10, 20); err != nil {
		t.Fatal(err)
	}
	before := f.Holding().Used
	f.ChargeExpired(1)
	if after := f.Holding().Used; before != 20 || after != 50 || f.Free() != 50 || f.Holders() != 0 {
		t.Errorf("used %d and then %d, with %d free and %d holders; want 20, 50, 50 and 0", before, after, f.Free(), f.Holders())
	}
}

func TestForgottenTermIsRefused(t *testing.T) {
	f := newPendingFixture()
	if f.Expired(f.Parent, 1100+escrow.MaxPendingLease) || !f.Expired(f.Parent, 1100+pendingRetention) {
		t.Error("want the escrow to outlast its lease, and then to expire")
	}
	f.Parent.Forget(&f.Escrow)
	if f.Parent.AcceptsAsFirst(pendingGrant(50_000, 100, 5000)) || !f.Parent.AcceptsAsFirst(pendingGrant(50_001, 100, 5000)) {
		t.Error("want only a later term to be accepted")
	}
}
