package federation

import (
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// slowBucket refills so slowly that the root's remaining units show what it has charged.
const slowBucket = "api: {strategy: gcra, limit: 1000, period: 1000h, burst: 1000}"

// remaining returns how many units of the key "k" the root has not charged.
func (c *cluster) remaining() escrow.Credits {
	return c.exchangeAs(fsm.LeaseRequest{Policy: "api"}).Remaining
}

// keepRenewing makes the edge of the cluster repeat a lease request for d ms, and returns the last
// response.
func (c *cluster) keepRenewing(a fsm.LeaseRequest, d clock.Millis) (resp fsm.LeaseResponse) {
	for end := c.now + d; c.now < end; {
		c.advance(500)
		resp = c.exchangeAs(a)
	}
	return resp
}

// Credits are charged when the edge reports them, at any depth, and those that it returns are never
// charged.
func TestPendingUnitsAreReported(t *testing.T) {
	root := newRoot(t, slowBucket)
	paris := root.region("eu").region("paris")
	lease := paris.lease("api", 100)
	report := fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start}
	a := paris.keepRenewing(report, 3*escrow.MaxPendingLease)
	root.want("the term and the remaining units after renewals", []any{a.Window.Start, a.TTL > 0, root.remaining()},
		[]any{lease.Window.Start, true, 1000})
	report.Used = 30
	paris.exchangeAs(report)
	root.advance(escrow.MaxPendingLease / 4)
	root.want("remaining within the report delay", root.remaining(), 970)
	report.Returned = 70
	paris.exchangeAs(report)
	root.advance(3 * escrow.MaxPendingLease)
	root.want("remaining and tracked keys when idle", []any{root.remaining(), len(paris.leader.budgets)}, []any{970, 0})
}

func TestIdlePendingUnitsAreReturned(t *testing.T) {
	root := newRoot(t, slowBucket)
	us := root.region("us")
	us.exchangeAs(fsm.LeaseRequest{Policy: "api", Want: 200})
	root.advance(50)
	root.want("free credits", us.Machine().Escrow("api", "k").Free, 200)
	root.advance(3 * escrow.MaxPendingLease)
	root.want("remaining", root.remaining(), 1000)
}

// The credits of a crashed edge are charged when its lease ends, although the region keeps its own
// term.
func TestCrashedHolderOfPendingUnits(t *testing.T) {
	root := newRoot(t, slowBucket)
	us := root.region("us")
	lease := us.lease("api", 100)
	term := us.Machine().Escrow("api", "k").Window.Start
	root.advance(lease.TTL - 10)
	root.want("remaining while the edge may spend", root.remaining(), 1000)
	root.advance(escrow.MaxPendingLease / 2)
	e := us.Machine().Escrow("api", "k")
	root.want("remaining, leased and the region's term", []any{root.remaining(), e.Leased, e.Window.Start}, []any{900, 0, term})
}

// Whatever happens to the regions and the clocks, the root charges no credit that an edge may still
// spend.
func TestPendingUnitsOutlastTheirLeases(t *testing.T) {
	for name, fault := range map[string]func(root, eu, paris *cluster){
		"nothing":                    func(_, _, _ *cluster) {},
		"an election in the middle":  func(_, eu, _ *cluster) { eu.elect(); eu.leader.Adopt("api", "k") },
		"an election at the leaf":    func(_, _, paris *cluster) { paris.elect(); paris.leader.Adopt("api", "k") },
		"a step at the root":         func(root, _, _ *cluster) { root.step(60_000) },
		"a step in the middle":       func(_, eu, _ *cluster) { eu.step(60_000) },
		"a step at the leaf":         func(_, _, paris *cluster) { paris.step(60_000) },
		"the middle loses requests":  func(_, eu, _ *cluster) { eu.requestsLost = true },
		"the leaf loses its replies": func(_, _, paris *cluster) { paris.repliesLost = true },
	} {
		t.Run(name, func(t *testing.T) {
			root := newRoot(t, slowBucket)
			eu := root.region("eu")
			paris := eu.region("paris")
			lease := paris.lease("api", 100)
			deadline := root.now + lease.TTL
			fault(root, eu, paris)
			for end := root.now + 3*escrow.MaxPendingLease; root.now < end; {
				root.advance(100)
				if left := root.remaining(); left < 1000 && root.now < deadline {
					t.Fatalf("%d units remain, %d ms before the edge's deadline", left, deadline-root.now)
				}
				a := paris.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start})
				if a.Window.Start == lease.Window.Start {
					deadline = max(deadline, root.now+a.TTL)
				}
			}
			isCutOff := eu.requestsLost || paris.repliesLost
			root.want("whether the edge has stopped", deadline <= root.now, isCutOff)
		})
	}
}

// Requests whose replies are lost keep the region's term alive at the root, until the region has
// forgotten it.
func TestForgottenTermIsNotSpentAgain(t *testing.T) {
	root := newRoot(t, slowBucket)
	us := root.region("us")
	us.lease("api", 100)
	term, more := us.Machine().Escrow("api", "k").Window.Start, fsm.LeaseRequest{Policy: "api", Need: 100, Want: 100}
	us.repliesLost = true
	root.advance(2*escrow.MaxPendingLease + 100)
	us.must(us.Commit(fsm.Sweep{}))
	root.want("the region's total after the sweep", us.Machine().Escrow("api", "k").Granted, 0)
	us.repliesLost = false
	root.want("the response while the root repeats the term", us.keepRenewing(more, escrow.MaxPendingLease/2).Err, region.ErrNoEscrow)
	a := us.keepRenewing(more, 2*escrow.MaxPendingLease)
	root.want("the grant and the remaining units in a later term",
		[]any{a.Granted, us.Machine().Escrow("api", "k").Window.Start > term, root.remaining() <= 900}, []any{100, true, true})
}

func TestPendingUnitsAreRecalled(t *testing.T) {
	root := newRoot(t, slowBucket)
	paris := root.region("eu").region("paris")
	lease := paris.lease("api", 900)
	rest := check("api", 900, "k")
	root.want("whether the request waits", root.try(rest).Wait != nil, true)
	root.advance(30)
	root.want("the notice for the edge", paris.notices[0], fsm.Recall{Policy: "api", Key: "k", EdgeID: "e", Return: true})
	paris.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start, Used: 100, Returned: 800})
	root.advance(30)
	root.want("the decision", []any{root.try(rest).Decisions[0].Allowed, root.remaining()}, []any{true, 0})
}

func TestOwnLimitAndBlockOfPendingUnits(t *testing.T) {
	root := newRoot(t, slowBucket)
	us := root.region("us")
	change := func(c fsm.KeyChange) {
		root.must(root.Commit(&fsm.SetKeys{Policy: "api", Changes: []fsm.KeyChange{c}}))
	}
	change(fsm.KeyChange{Key: "k", Fields: fsm.FieldLimit, Record: fsm.KeyRecord{Size: policy.Size{Limit: 5000, Burst: 5000}}})
	lease := us.lease("api", 2000)
	root.want("the grant and the limit", []any{lease.Granted, lease.Limit}, []any{2000, 5000})
	change(fsm.KeyChange{Key: "k", Fields: fsm.FieldBlock, BlockFor: 60_000})
	root.advance(30)
	a := us.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start, Need: 2100, Want: 2100})
	root.want("the notices, the grant and the ttl", []any{len(us.notices), a.Granted, a.TTL}, []any{1, 2000, 0})
}

// A region holds nothing of a key whose burst would not last for a few round trips.
func TestSmallBurstStaysAtTheRoot(t *testing.T) {
	for _, c := range []struct {
		roundTrip clock.Millis
		holds     bool
	}{{20, true}, {300, false}} {
		root := newRoot(t, "api: {strategy: gcra, limit: 1000, period: 1s, burst: 1000}")
		us := root.region("us")
		us.leader.avgRTT = c.roundTrip
		a := us.exchangeAs(fsm.LeaseRequest{Policy: "api", Want: 200, Expect: 900})
		us.want("the first response", a.Err, region.ErrNoEscrow)
		us.exchange()
		us.want("whether the region holds credits", us.Machine().Escrow("api", "k").Granted > 0, c.holds)
	}
}

// A change of the strategy costs the region neither its session nor the totals of a window that
// goes on.
func TestStrategyChangesUnderAnEscrow(t *testing.T) {
	const windows = "api: {strategy: fixedWindow, limit: 1000, period: 1h}"
	root := newRoot(t, slowBucket)
	us := root.region("us")
	session := us.Machine().Parent().Session
	us.lease("api", 100)
	for _, policies := range []string{windows, slowBucket, windows} {
		root.must(root.put(policies))
		root.advance(escrow.MaxPendingLease / 2)
		a := us.lease("api", 100)
		root.want("the grant and the session", []any{a.Granted, us.Machine().Parent().Session}, []any{100, session})
		root.want("whether the credits are pending", a.ReportWithin > 0, policies == slowBucket)
	}
}

// A key that has too few units for an escrow still serves an edge that cannot wait for the root.
func TestNeedIsServedFromASmallBurst(t *testing.T) {
	root := newRoot(t, "api: {strategy: gcra, limit: 10, period: 1000h, burst: 10}")
	us := root.region("us")
	lease := us.lease("api", 3)
	us.exchangeAs(fsm.LeaseRequest{Policy: "api", Window: lease.Window.Start, Used: 1, Returned: 2})
	root.advance(3 * escrow.MaxPendingLease)
	root.want("the grant and the remaining units", []any{lease.Granted, root.remaining()}, []any{3, 9})
}
