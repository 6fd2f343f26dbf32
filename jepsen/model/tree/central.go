package tree

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the central limiter that judges a world with homes. It keeps a list of all admissions, and computes from the
// definitions of the limits, with no code of the product. These are its invariants:
//
//   - Limit: no site admits a cost for which the admissions of all sites leave no room.
//   - Denial: no site gives the reason LIMIT for a cost that has room, and a root that has the whole key admits such a cost.
//   - Half: the home and the root each admit their half without any message, and a home keeps the key until it gets one.
//   - Time: a home decides neither before the time of its delegation nor ahead of real time, and names the window of its time.

const (
	maxCharges       = 12
	maxRedefinitions = 2
)

// central is the state of the central limiter. Like facts, it has no padding. Its instants are in ms on the root's clock.
type central struct {
	// Charges is sorted, and its unused elements are zero and last.
	Charges [maxCharges]charge
	// Definitions is indexed by the epoch, which is the number of changes that have forgotten the usage.
	Definitions [1 + maxRedefinitions]definition
	// Limits lists the changes of the key's limit at the root.
	Limits [maxKeyChanges]struct{ At, Limit int32 }
	Homes  [clusters]home
	// Overdraft is the most by which a debit may have exceeded the limit. Credits that were leased before it can still be spent.
	Overdraft int32
	// AttemptedAt is the real time of the latest attempt of the request that has an idempotency key.
	AttemptedAt      int32
	IsAttemptCounted bool
	// HasRootShared is true if the root has admitted a request while the key was delegated.
	HasRootShared bool
	Epoch         int8
	// KeyLimit is the key's own limit, or 0.
	KeyLimit int8
	_        [4]byte
}

// A definition says how the policy counts. Strategy is an index into strategies, and Period is in ms.
type definition struct{ Strategy, Period int32 }

func (d definition) name() strategy.Name { return strategies[d.Strategy] }
func (d definition) hasWindows() bool    { return d.name() == strategy.FixedWindow }

func (c *central) current() definition { return c.Definitions[c.Epoch] }

// A charge is an admission or, with a negative cost, a top-up or a reset.
type charge struct {
	// At is the key's time at the deciding cluster. Under fixed windows, it is the end of the window instead.
	At, Cost int32
	// Delegation is the number of the home's delegation, or else of the root's latest one.
	Delegation int8
	// Epoch and Limit are those that the deciding cluster can know.
	Epoch, Limit int8
	IsAtHome     bool
}

// A grant describes the root at the time of a delegation. Delegations are numbered from 1.
type grant struct {
	At                             int32
	Number, Epoch, Limit, KeyLimit int8
}

// A home is what the central limiter knows of a region.
type home struct {
	// grant is zero unless the region must decide the key.
	grant
	// Newest is the highest number of a delegation that the region has received.
	Newest      int8
	IsDestroyed bool
	_           [2]byte
}

func (c *central) charges() []charge {
	if n := slices.Index(c.Charges[:], charge{}); n >= 0 {
		return c.Charges[:n]
	}
	return c.Charges[:]
}

// add records x with the given cost. It merges charges that differ only in their costs, so that more states are equal.
func (c *central) add(x charge, cost int32) {
	all := c.charges()
	for i := range all {
		x.Cost = all[i].Cost
		if x == all[i] && (x.Cost > 0) == (cost > 0) {
			all[i].Cost += cost
			return
		}
	}
	x.Cost = cost
	c.Charges[len(all)] = x
	slices.SortStableFunc(c.charges(), func(a, b charge) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Delegation, b.Delegation), cmp.Compare(a.site(), b.site()))
	})
}

func (x charge) site() string {
	if x.IsAtHome {
		return "home"
	}
	return "root"
}

func (c *central) String() (text string) {
	for _, x := range c.charges() {
		text += fmt.Sprintf("; %d by the %s at %d", x.Cost, x.site(), x.At)
	}
	return text
}

func (s *State) rootLimit() int8 { return cmp.Or(s.Central.KeyLimit, s.policyLimit(root)) }

func (s *State) limitChanges() int8 {
	return s.w.LimitChanges - s.Left.LimitChanges + s.w.KeyChanges - s.Left.KeyChanges
}

func (s *State) hasLostCluster() bool {
	return s.Left.Restores < s.w.Restores || s.Left.RootRestores < s.w.RootRestores || s.Left.Destructions < s.w.Destructions
}

// recordLimit records the change of a limit that the current action has made.
func (s *State) recordLimit() {
	l := &s.Central.Limits[s.limitChanges()-1]
	l.At, l.Limit = s.Clusters[root].Clock, int32(s.rootLimit())
}

// recordGrant records that the root has just delegated the key.
func (s *State) recordGrant() grant {
	r := &s.Clusters[root]
	r.Delegations++
	return grant{At: r.Clock, Number: int8(r.Delegations), Epoch: s.Central.Epoch, Limit: s.rootLimit(), KeyLimit: s.Central.KeyLimit}
}

// recordReply records that a region has applied a reply. g is zero if the reply has no delegation, and isUsable is true if the region
// has no reason to return that delegation at once.
func (s *State) recordReply(i int, g grant, isUsable bool) {
	h := &s.Central.Homes[i]
	isNew := g.Number > h.Newest
	if g.Number != 0 {
		h.grant, h.Newest = g, max(h.Newest, g.Number)
	}
	if !isNew || !isUsable || s.w.Homes.IsLong { // In a long world, the key may be idle.
		s.allowReturn(i)
	}
}

// allowReturn follows each event after which a region may have stopped deciding the key.
func (s *State) allowReturn(i int) {
	if !s.at(i).isHome {
		s.Central.Homes[i].grant = grant{}
	}
}

// keyTime returns the time at which the cluster i decides the key now. A region that is not the home spends leased credits, which
// count at the root's latest stamp.
func (s *State) keyTime(i int) int32 {
	switch {
	case i == root:
		return s.Clusters[root].Clock
	case s.Central.Homes[i].Number == 0:
		return int32(s.at(root).now)
	}
	return int32(s.at(i).packed.Parent.HomeTime(clock.Millis(s.Clusters[i].Clock)))
}

// chargeAt returns the charge, without its cost, for a request that the cluster i admits now.
func (s *State) chargeAt(i int) charge {
	x := charge{At: s.keyTime(i), Delegation: int8(s.Clusters[root].Delegations), Epoch: s.Central.Epoch, Limit: s.rootLimit()}
	if h := &s.Central.Homes[i]; h.Number != 0 {
		x.Delegation, x.Epoch, x.Limit, x.IsAtHome = h.Number, h.Epoch, cmp.Or(h.KeyLimit, s.policyLimit(i)), true
	}
	if d := s.Central.Definitions[x.Epoch]; d.hasWindows() {
		x.At += d.Period - x.At%d.Period
	}
	return x
}

// room returns the largest cost that x can have, which is negative if the key is in debt. Each earlier charge counts weight times, and
// limit returns the key's limit for a span of time.
func (c *central) room(x charge, weight func(charge) int32, limit func(from, to int32) int32) int32 {
	d, all := c.Definitions[x.Epoch], c.charges()
	used := func(from, to int32) (sum int32) {
		for _, y := range all {
			if y.Epoch == x.Epoch && from <= y.At && y.At <= to {
				sum += weight(y) * y.Cost
			}
		}
		return sum
	}
	if d.hasWindows() {
		return limit(x.At, x.At) - used(x.At, x.At)
	}
	instants, least := append(make([]int32, 0, 1+maxCharges), x.At), int32(math.MaxInt32)
	for _, y := range all {
		instants = append(instants, y.At)
	}
	for _, from := range instants {
		for _, to := range instants {
			switch {
			case x.At < from || to < x.At:
			case d.name() != strategy.SlidingWindowLog: // The burst equals the limit.
				least = min(least, int32(int64(limit(from, to))*int64(d.Period+to-from)/int64(d.Period))-used(from, to))
			case to-from < d.Period:
				least = min(least, limit(from, to)-used(from, to))
			}
		}
	}
	return least
}

// highestLimit returns the highest limit that the key had at the root in [from, to].
func (s *State) highestLimit(from, to int32) int32 {
	highest := int32(s.w.Limit)
	for _, l := range s.Central.Limits[:s.limitChanges()] {
		if l.At < from {
			highest = l.Limit
		} else if l.At <= to {
			highest = max(highest, l.Limit)
		}
	}
	return highest
}

// allowed returns the largest cost that x may have. A span has the highest limit that the root had in it, or the mean of that and a
// higher limit under which a home has admitted in it. While a home decides under an earlier definition, only half of that is left.
func (s *State) allowed(x charge) int32 {
	c := &s.Central
	d := c.Definitions[x.Epoch]
	isShared := slices.ContainsFunc(c.Homes[:], func(h home) bool { return h.Number != 0 && h.Epoch < x.Epoch })
	return c.room(x, func(charge) int32 { return 1 }, func(from, to int32) int32 {
		atRoot, atHome := s.highestLimit(from, to), x.Limit
		if d.hasWindows() {
			atRoot = s.highestLimit(to-d.Period, to-1)
		}
		for _, y := range c.charges() {
			if from <= y.At && y.At <= to {
				atHome = max(atHome, y.Limit)
			}
		}
		if isShared {
			return atRoot / 2
		}
		return max(atRoot, (atRoot+int32(atHome))/2)
	})
}

// free returns the largest cost of x for which the reason LIMIT would be false, or 0 if G11 promises nothing about that.
func (s *State) free(x charge) int32 {
	c := &s.Central
	d := c.Definitions[x.Epoch]
	if s.hasLostCluster() || d.name() == strategy.Leaky || !d.hasWindows() && (c.HasRootShared || s.limitChanges() > 0 || s.w.Leases > 0) {
		return 0
	}
	return c.room(x, func(y charge) int32 {
		if y.Cost < 0 && x.IsAtHome && y.Delegation >= x.Delegation { // The home cannot know of this top-up.
			return 0
		}
		return 1
	}, func(int32, int32) int32 { return int32(x.Limit) })
}

// owed returns the largest cost that the cluster i must admit now without any message, or 0 if G11 promises nothing about that.
func (s *State) owed(i int, x charge) int32 {
	c, limit := &s.Central, x.Limit
	hasWindows, hasWholeKey := c.Definitions[x.Epoch].hasWindows(), i == root && !s.at(root).hasDelegated
	switch {
	case i != root && !x.IsAtHome, s.w.Leases > 0:
		return 0
	case hasWholeKey && !s.hasLostCluster():
		return s.free(x)
	case s.Left.RootRestores < s.w.RootRestores && (i == root || !s.w.Homes.StartsAtHome), x.Delegation > 1 && s.hasLostCluster():
		return 0 // The root may have had to assume usage.
	case !hasWindows && (hasWholeKey || x.Delegation > 1 && c.HasRootShared):
		return 0 // A return or a write-off may have postponed a refill.
	case s.limitChanges() > 0 && (i == root || !hasWindows):
		return 0 // The root may wait for the home, and the refill of earlier units depends on the strategy.
	case x.IsAtHome:
		limit = min(limit, c.Homes[i].Limit)
	}
	return c.room(x, func(y charge) int32 {
		switch {
		case y.Delegation < x.Delegation:
			return 1
		case y.IsAtHome == x.IsAtHome && (y.Cost > 0 || !hasWholeKey):
			return 2
		}
		return 0
	}, func(int32, int32) int32 { return int32(limit) }) / 2
}

// judge returns the charge for the answer of the cluster i to a request that needs room for the given units. It fails if the answer
// breaks Limit, Denial or Time.
func (s *State) judge(i int, need int32, a answer) (charge, error) {
	x := s.chargeAt(i)
	d := s.Central.Definitions[x.Epoch]
	if d.name() == strategy.Leaky { // It admits any cost while the queue is not too long.
		need = 0
	}
	var overdraft int32
	if i != root && !x.IsAtHome { // The region spends leased credits.
		overdraft = s.Central.Overdraft
		if d.hasWindows() {
			x.At = a.resetAt
		}
	}
	switch {
	case a.isAllowed && need > s.allowed(x)+overdraft:
		return x, fmt.Errorf("Limit: %s admits %d at %d, and there is room for %d", names[i], need, x.At, s.allowed(x))
	case a.isAllowed && d.hasWindows() && a.resetAt != x.At:
		return x, fmt.Errorf("Time: at %d, %s admits in a window that ends at %d", s.keyTime(i), names[i], a.resetAt)
	case !a.isAllowed && a.reason == strategy.ReasonLimit && max(1, need) <= s.free(x):
		return x, fmt.Errorf("Denial: %s denies %d at %d with the reason LIMIT, and there is room for %d", names[i], need, x.At, s.free(x))
	}
	return x, nil
}

// recordAnswer judges an answer, counts the cost if it is admitted, and reports whether it is.
func (s *State) recordAnswer(i int, cost, need int32, a answer) bool {
	x, err := s.judge(i, need, a)
	must(err)
	if a.isAllowed {
		s.Central.add(x, cost)
		s.Central.HasRootShared = s.Central.HasRootShared || i == root && s.at(root).hasDelegated
	}
	return a.isAllowed
}

// recordSpending judges and counts the n credits that an edge has spent.
func (s *State) recordSpending(e *edge, n int32) {
	x := s.chargeAt(root)
	x.At = int32(s.at(root).now)
	if s.Central.current().hasWindows() {
		x.At = e.End
	}
	if room := s.allowed(x) + s.Central.Overdraft; n > room {
		panic(fmt.Sprintf("Limit: an edge spends %d at %d, and there is room for %d", n, x.At, room))
	}
	s.Central.add(x, n)
}

// checkHomes asks each cluster about the costs at which its answer must change, so an error of one unit is found in any state.
func (s *State) checkHomes() error {
	realTime := int32(begin/tick*s.w.tickLength()) + s.Now + int32(s.w.RootSteps-s.Left.RootSteps)*s.w.period()
	for i, h := range s.Central.Homes[:s.w.Regions+1] {
		if h.IsDestroyed {
			continue
		}
		if at := s.keyTime(i); at < h.At || at > realTime {
			return fmt.Errorf("Time: %s decides at %d, which is not between the delegation at %d and %d", names[i], at, h.At, realTime)
		}
		x := s.chargeAt(i)
		for _, cost := range [...]int32{max(1, s.allowed(x)+1), max(1, s.free(x))} {
			if _, err := s.judge(i, cost, s.probe(i, cost)); err != nil {
				return err
			}
		}
		if cost := s.owed(i, x); cost > 0 && !s.probe(i, cost).isAllowed {
			return fmt.Errorf("Half: %s must admit %d at %d, and answers %+v", names[i], cost, x.At, s.probe(i, cost))
		}
	}
	return nil
}
