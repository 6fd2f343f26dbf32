package check

import (
	"cmp"
	"maps"
	"math/big"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file checks the replay theorem of docs/proofs/requests.md: one central limiter admits everything
// that clients were admitted under a strategy without fixed windows. It uses only the clients'
// records, the clock rates and the clock steps, and none of the product's strategies.
//
// The records place an admission only between two instants, such as those of a request and its
// response. A run passes if the admissions that certainly lie within any one span are at most what
// the strategy admits in a span of that length. The arithmetic is exact.

// A placedAdmission is a number of units that were admitted between two instants. The instants are
// on a time line in ns that advances at least as fast as the cluster clock; see fastestClock.
type placedAdmission struct {
	earliest, latest int64
	units            int64
	at               history.Time // for reports
}

// longestStep bounds what one clock step counts for. The policies of all workloads refill in less time.
const longestStep = time.Hour

// A fastestClock bounds how far the cluster clock advances between two real instants, by Lemma 1.
type fastestClock struct {
	// rate is (1+σ)(1+ρ), in parts per 10^12.
	rate  int64
	steps []placedStep
}

// A placedStep is a clock step that was made between two real instants.
type placedStep struct {
	from, to history.Time
	length   time.Duration
}

func (x *Case) fastestClock() *fastestClock {
	const million = 1_000_000
	r, steps, slack := x.Replayed.Settings.Rates, x.Replayed.Steps, placeWithin+x.Wall.MaxSkew()
	c := &fastestClock{rate: (million + int64(r.Slew)) * (million + int64(r.Drift))}
	for _, s := range steps {
		if s.Jump > 0 {
			length := time.Duration(min(int64(s.Jump), longestStep.Milliseconds())) * time.Millisecond
			c.steps = append(c.steps, placedStep{s.At.Add(-slack), s.At.Add(slack), length})
		}
	}
	for _, g := range slices.Concat(x.Replayed.Bridged, x.Replayed.Missing) { // A gap may contain any step.
		unknown := placedStep{0, history.Never, longestStep}
		i, _ := slices.BinarySearchFunc(steps, g.From, func(s Step, index uint64) int { return cmp.Compare(s.Index, index) })
		if i > 0 {
			unknown.from = steps[i-1].At.Add(-slack)
		}
		if i < len(steps) {
			unknown.to = steps[i].At.Add(slack)
		}
		c.steps = append(c.steps, unknown)
	}
	return c
}

// place converts the real instants between which units were admitted.
func (c *fastestClock) place(from, to history.Time, units int64) placedAdmission {
	scale := func(t history.Time) int64 {
		n := new(big.Int).Mul(big.NewInt(int64(t)), big.NewInt(c.rate))
		return n.Quo(n, big.NewInt(1e12)).Int64()
	}
	a := placedAdmission{scale(from), scale(to) + 1 + int64(clock.Resolution)*clock.NanosPerMilli, units, to}
	for _, s := range c.steps {
		if s.to < from {
			a.earliest += int64(s.length)
		}
		if s.from <= to {
			a.latest += int64(s.length)
		}
	}
	return a
}

// placedAdmissions returns what the clients of all clusters were admitted under strategies without fixed
// windows. It leaves out the keys whose policy was changed, or that an operator has changed, and those that
// userLimits judges.
func (x *Case) placedAdmissions() map[history.Budget][]placedAdmission {
	all, fastest := make(map[history.Budget][]placedAdmission), x.fastestClock()
	add := func(b history.Budget, from, to history.Time, units int64) {
		if refills(x.Replayed.Policies[b.Policy]) && !x.Replayed.oracle.changed[b.Policy] && !slices.Contains(x.UserPolicies, b.Policy) {
			all[b] = append(all[b], fastest.place(from, to, units))
		}
	}
	for _, c := range x.History {
		for _, a := range c.Admitted {
			if a.Last != 0 {
				add(a.Budget, a.First, max(a.Last, a.Recorded), int64(a.Units))
			}
		}
		for _, r := range c.Reserved {
			add(history.Budget{Policy: r.Policy, Key: r.Key}, r.Sent, r.Received, r.Cost)
		}
		for _, s := range c.Stacks {
			if s.Decision.Allowed && !s.AllInShadow {
				add(history.Budget{Policy: s.Policy, Key: s.Key}, s.Sent, s.Received, s.Cost)
			}
		}
	}
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || o.Outcome != history.OK || signatureOfCall(o.Public).method != history.CheckMany {
			continue
		}
		for i, d := range o.PublicReply.Decisions {
			if d.Allowed {
				add(history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[i]}, o.At, o.Ended, o.Public.Amount)
			}
		}
	}
	for _, o := range x.ops {
		if o.Kind == history.KindKey {
			delete(all, history.Budget{Policy: o.Key.Policy, Key: o.Key.Key})
		}
	}
	return all
}

// centralLimiter checks the replay theorem.
func centralLimiter(x *Case, p *problems) {
	all := x.placedAdmissions()
	var units int64
	for _, b := range slices.SortedFunc(maps.Keys(all), func(a, b history.Budget) int { return cmp.Compare(a.String(), b.String()) }) {
		list, rate := all[b], x.Replayed.Policies[b.Policy].Rate
		slices.SortStableFunc(list, func(a, b placedAdmission) int { return cmp.Compare(a.earliest, b.earliest) })
		if denied := firstDenied(rate, list); denied != nil {
			p.add(Problem{At: denied.at, Budget: b.String()}, "a central limiter with %+v denies some of the %d units admitted until %d, "+
				"whichever instants the admissions had", rate, denied.units, denied.at)
		}
		for _, a := range list {
			units += a.units
		}
	}
	p.noteEvidence(len(all))
	p.stat("keys", "%d", len(all))
	p.stat("units replayed", "%d", units)
}

// firstDenied returns an admission that exceeds the strategy, or nil. list is sorted by earliest.
func firstDenied(rate strategy.Params, list []placedAdmission) *placedAdmission {
	exact := func(f float64) *big.Rat { return new(big.Rat).SetFloat64(f) }
	perUnit := func(ms, units float64) *big.Rat { return new(big.Rat).Quo(exact(ms*clock.NanosPerMilli), exact(units)) }
	switch rate.Name {
	case strategy.GCRA:
		// The contract's arrival time is a float64 of ms, so each charge is rounded by up to 2^-13
		// ms today.
		interval, rounding := perUnit(rate.Period, rate.Limit), perUnit(1, 1<<12)
		return exceedsBucket(list, new(big.Rat).Sub(interval, rounding), new(big.Rat).Mul(interval, exact(rate.Burst)))
	case strategy.TokenBucket:
		interval := perUnit(rate.Period, rate.Limit)
		return exceedsBucket(list, interval, new(big.Rat).Mul(interval, exact(rate.Burst)))
	case strategy.SlidingWindowLog:
		return exceedsWindow(list, int64(rate.Limit), int64(rate.Period*clock.NanosPerMilli))
	case strategy.SlidingWindow:
		// A span that is one bucket shorter than the period lies within the buckets that count in full.
		return exceedsWindow(list, int64(rate.Limit), int64((rate.Period-rate.Period/float64(rate.Buckets))*clock.NanosPerMilli))
	}
	return nil
}

// exceedsBucket checks a bucket that gives back one unit per interval, and is full after
// refillTime. It gives units back from their earliest instants on, the most urgent first. No span
// exceeds the bucket if and only if this order gives back each unit within refillTime of its latest
// instant.
func exceedsBucket(list []placedAdmission, interval, refillTime *big.Rat) *placedAdmission {
	type inUse struct {
		*placedAdmission
		// rest is the time that the bucket still needs to give the units back.
		rest *big.Rat
	}
	var queue []inUse // sorted by latest
	now := new(big.Rat)
	for i := 0; i < len(list) || len(queue) > 0; {
		if len(queue) > 0 {
			first := queue[0]
			done := new(big.Rat).Add(now, first.rest)
			if i == len(list) || done.Cmp(big.NewRat(list[i].earliest, 1)) <= 0 {
				if done.Cmp(new(big.Rat).Add(big.NewRat(first.latest, 1), refillTime)) > 0 {
					return first.placedAdmission
				}
				now, queue = done, queue[1:]
				continue
			}
			first.rest.Sub(done, big.NewRat(list[i].earliest, 1))
		}
		a := &list[i]
		at, _ := slices.BinarySearchFunc(queue, a.latest+1, func(u inUse, latest int64) int { return cmp.Compare(u.latest, latest) })
		queue = slices.Insert(queue, at, inUse{a, new(big.Rat).Mul(interval, big.NewRat(a.units, 1))})
		now = big.NewRat(a.earliest, 1)
		i++
	}
	return nil
}

// exceedsWindow checks that every span shorter than length has at most limit units.
func exceedsWindow(list []placedAdmission, limit, length int64) *placedAdmission {
	for first := range list {
		end, units := list[first].earliest+length, int64(0)
		for i := first; i < len(list) && list[i].earliest < end; i++ {
			if list[i].latest < end {
				units += list[i].units
			}
			if units > limit {
				return &list[i]
			}
		}
	}
	return nil
}

// reservations checks that each reservation was settled at most once, and with the cost that its
// client gave. It also reports what the ticketOracle has found.
func reservations(x *Case, p *problems) {
	settled, abandoned := 0, 0
	for _, c := range x.History {
		for _, r := range c.Reserved {
			at, first := Problem{At: r.Sent, Client: c.Client, Budget: history.Budget{Policy: r.Policy, Key: r.Key}.String()}, 0
			for _, s := range r.Settlements {
				want, hasWindows := r.Cost, x.Replayed.Policies[r.Policy].Rate.Name == ""
				if s.Late && !hasWindows { // A late settlement corrects only a window.
					want = r.Estimate
				}
				if !s.Repeated {
					first++
				}
				// The estimate stays charged if the window of the reservation has ended.
				if s.Charged != want && (s.Charged != r.Estimate || !hasWindows) {
					p.add(at, "a reservation of %d that cost %d is settled as %+v", r.Estimate, r.Cost, s)
				}
			}
			// A recovered cluster may know the reservation, but not its settlement.
			if first > 1+len(x.Replayed.Recoveries) {
				p.add(at, "a reservation of %d is settled %d times: %+v", r.Estimate, first, r.Settlements)
			}
			if len(r.Settlements) > 0 {
				settled++
			} else {
				abandoned++
			}
		}
	}
	p.noteEvidence(settled + abandoned)
	p.stat("reservations", "%d settled, %d left to expire", settled, abandoned)
	x.Replayed.oracle.tickets.report(p)
}

// pendingTraffic checks that the run had enough leases of pending units, and enough reservations.
func (x *Case) pendingTraffic(need func(what string, got, want float64)) {
	var leased escrow.Credits
	reserved, withPermit := 0, 0
	for _, c := range x.History {
		for _, r := range c.Reserved {
			if r.HasPermit {
				withPermit++
			} else {
				reserved++
			}
		}
		for _, a := range c.Admitted {
			if refills(x.Replayed.Policies[a.Policy]) {
				leased += a.Units
			}
		}
	}
	if x.Need.Pending > 0 {
		need("units admitted from leases without windows", float64(leased), float64(x.Need.Pending))
	}
	if x.Need.Reservations > 0 {
		need("reservations", float64(reserved), float64(x.Need.Reservations))
	}
	if x.Need.ReservedPermits > 0 {
		need("reservations with a permit", float64(withPermit), float64(x.Need.ReservedPermits))
	}
}
