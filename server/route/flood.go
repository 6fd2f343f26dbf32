package route

import (
	"hash/maphash"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/decide"
)

// Under a strategy that refills, a denial often ends sooner than a cache could repeat it. The leader therefore keeps the
// requests of a flooded key out of the log if they would be denied there; see docs/decisions/strict-checks.md.
//
// It proposes a request if the key has room for it on top of the requests that are on their way through the log. It holds
// any other request until those are applied and a read barrier has passed, and then tests it. If the test denies the request,
// that is the response. Only the log admits, so no limit depends on this file. The test is a linearizable read at a time
// between the request and its response, so its denial is as true as one of the log.

const (
	// floodMemory is for how many ms after its latest denial a key counts as flooded.
	floodMemory clock.Millis = 1000
	// floodSlots bounds the flooded keys. If two have the same slot, the requests of the later one go through the log.
	floodSlots = 4096
	// maxDelays is how often a request can be held before the log decides it. Each time takes about as long as a commit.
	maxDelays = 3
)

// A floodTable has the keys that the leader has recently denied, which count as flooded. A follower keeps one too, because
// a request that the leader holds would delay the others in its batch.
// It is safe for concurrent use, and the zero value is empty.
type floodTable [floodSlots]atomic.Pointer[flood]

// A flood is the leader's record of one flooded key.
type flood struct {
	hash uint64
	// until is when the record expires, on the cluster clock.
	until atomic.Int64

	mu sync.Mutex // guards the fields below
	// inFlight is the total cost of the key's proposals that have no result yet.
	inFlight int64
	// applied is closed when the latest of those proposals has its result. It is nil before the first one.
	applied <-chan struct{}
}

var floodSeed = maphash.MakeSeed()

// slotOf returns the hash of the key of p, and its slot.
func (t *floodTable) slotOf(p *fsm.Part) (uint64, *atomic.Pointer[flood]) {
	hash := maphash.Comparable(floodSeed, [2]string{p.Policy, p.Key})
	return hash, &t[hash%floodSlots]
}

// find returns the record of the first key of c that is flooded at now, and the index of its part. f is nil if there is none.
func (t *floodTable) find(c *fsm.Charge, now clock.Millis) (f *flood, part int) {
	for i := range c.Parts {
		hash, slot := t.slotOf(&c.Parts[i])
		f := slot.Load()
		isOfKey := f != nil && f.hash == hash
		if isOfKey && int64(now) < f.until.Load() {
			return f, i
		}
	}
	return nil, 0
}

// mayBeHeld reports whether c is a charge with a flooded key that the leader may hold.
func (r *Router) mayBeHeld(call *Call) bool {
	c, isCharge := call.Request.(*ChargeCall)
	if !isCharge {
		return false
	}
	f, _ := r.floods.find(c.charge, r.node.ClusterTime())
	return f != nil && c.isDeniedWithoutEffect(r.catalog.Current())
}

// noteDenials marks the keys as flooded for which the result of c says that they have reached a limit that refills.
func (t *floodTable) noteDenials(call *Call, policies *catalog.Snapshot) {
	c, isCharge := call.Request.(*ChargeCall)
	if !isCharge || len(c.charged.Decisions) != len(c.charge.Parts) {
		return
	}
	for i := range c.charged.Decisions {
		d, part := &c.charged.Decisions[i], &c.charge.Parts[i]
		if d.Allowed || !strategy.PropertiesOf(d.Reason).LimitReached {
			continue
		}
		if p := policies.ByName[part.Policy]; p == nil || p.HasFixedWindows() {
			continue
		}
		hash, slot := t.slotOf(part)
		f := slot.Load()
		if f == nil || f.mayBeReplacedBy(hash, c.clock) {
			f = &flood{hash: hash}
			slot.Store(f)
		}
		if f.hash == hash {
			f.until.Store(int64(c.clock + floodMemory))
		}
	}
}

// mayBeReplacedBy reports whether the record belongs to another key than that with the hash, and has expired at now.
func (f *flood) mayBeReplacedBy(hash uint64, now clock.Millis) bool {
	return f.hash != hash && f.until.Load() <= int64(now)
}

// isDeniedWithoutEffect reports whether a denial of c would change nothing that matters, and may be left out of the log.
func (c *ChargeCall) isDeniedWithoutEffect(policies *catalog.Snapshot) bool {
	needsLog := func(part fsm.Part) bool {
		p := policies.ByName[part.Policy]
		if part.Incurred || p == nil {
			return true
		}
		countsDenial := p.BlockFor > 0 || p.Kind == policy.FairShare // A denial can begin a block, and a fair share counts it as demand.
		return countsDenial || !p.CachesDenials()
	}
	x := c.charge
	if !c.maySkipLog() || x.Reservation != nil {
		return false
	}
	hasOneKey := x.Mode == fsm.ModeEach && len(x.Parts) == 1
	isOneRequest := x.Mode == fsm.ModeAll || hasOneKey
	return isOneRequest && !slices.ContainsFunc(x.Parts, needsLog)
}

// testForDenial tests c at now, on the cluster clock, or at the time of the replica if that is later. isDenied is true if a
// limit denies c, whatever a recall or a settlement may bring.
func (r *Router) testForDenial(c *fsm.Charge, now clock.Millis) (res decide.Result, isDenied bool) {
	var err error
	r.node.Replica().Query(func(m *fsm.Machine) {
		res.Clock = max(now, m.Now())
		res.Decisions, err = m.Test(c, res.Clock)
	})
	hasOtherReason := func(x strategy.Decision) bool {
		return !x.Allowed && x.Reason != strategy.ReasonLimit && x.Reason != strategy.ReasonTooLarge
	}
	if err != nil {
		return res, false
	}
	return res, !decide.Admits(c, res.Decisions) && !slices.ContainsFunc(res.Decisions, hasOtherReason)
}

// A screening divides some writes into those that are proposed now, and those that are held.
type screening struct {
	proposed, held []*Call
	// awaited has the channels of the proposals for which the held calls wait.
	awaited []<-chan struct{}
	// costs has what the proposed calls have added to flood.inFlight, and applied is their value for flood.applied.
	costs   map[*flood]int64
	applied chan struct{}
}

// screen decides which of the writes to propose at now, on the cluster clock. It reuses their slice. delays is how
// often they have been held. The caller must call finish as soon as the proposals have their results.
func (r *Router) screen(writes []*Call, policies *catalog.Snapshot, now clock.Millis, delays int) (s screening) {
	s.proposed = writes[:0]
	for _, call := range writes {
		var f *flood
		var part int
		c, isCharge := call.Request.(*ChargeCall)
		if isCharge {
			f, part = r.floods.find(c.charge, now)
		}
		if f == nil {
			s.proposed = append(s.proposed, call)
			continue
		}
		onTop := *c.charge
		onTop.Parts = slices.Clone(onTop.Parts)
		cost, isDenied := onTop.Parts[part].Cost, false

		f.mu.Lock()
		if delays < maxDelays && c.isDeniedWithoutEffect(policies) {
			// A held call gets here again if the proposals have left room, because the limit has refilled meanwhile. Each
			// delay therefore halves the cost in flight that is counted, so that the next proposals use all of the room.
			onTop.Parts[part].Cost = min(cost+(f.inFlight>>delays), strategy.MaxCost)
			_, isDenied = r.testForDenial(&onTop, now)
		}
		if isDenied {
			s.delay(call, f)
		} else {
			s.propose(call, f, cost)
		}
		f.mu.Unlock()
	}
	return s
}

// delay makes c wait for the proposals of f. f.mu must be held.
func (s *screening) delay(c *Call, f *flood) {
	s.held = append(s.held, c)
	if f.inFlight > 0 && !slices.Contains(s.awaited, f.applied) {
		s.awaited = append(s.awaited, f.applied)
	}
}

// propose counts c, which has the given cost, as a proposal of f. f.mu must be held.
func (s *screening) propose(c *Call, f *flood, cost int64) {
	if s.applied == nil {
		s.costs, s.applied = make(map[*flood]int64), make(chan struct{})
	}
	cost = min(cost, strategy.MaxCost-f.inFlight)
	s.proposed, f.applied = append(s.proposed, c), s.applied
	s.costs[f] += cost
	f.inFlight += cost
}

// finish records that the proposed calls have their results.
func (s *screening) finish() {
	for f, cost := range s.costs {
		f.mu.Lock()
		f.inFlight -= cost
		f.mu.Unlock()
	}
	if s.applied != nil {
		close(s.applied)
	}
}
