package quota

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/edgehook"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

type budgetID struct{ policy, key string }

// entriesOf returns those of a bucket's id, sorted.
func entriesOf(id *envoyv1.BucketId) policy.Descriptor {
	var d policy.Descriptor
	for _, name := range slices.Sorted(maps.Keys(id.GetBucket())) {
		d = append(d, policy.Entry{Key: name, Value: string(id.Bucket[name])})
	}
	return d
}

// budgetOf returns the budget of a bucket. The entry policy names its policy, and the entry key its key. Without
// that, the key is made of all other entries.
func budgetOf(id *envoyv1.BucketId) budgetID {
	name := string(id.Bucket["policy"])
	if key := id.Bucket["key"]; len(key) > 0 {
		return budgetID{name, escrow.KeyOf(policy.Escape(string(key), ","))} // as RLS has it
	}
	return budgetID{name, descriptor.Key(slices.DeleteFunc(entriesOf(id), func(e policy.Entry) bool { return e.Key == "policy" }))}
}

// checkAssignable says why Envoys cannot be assigned credits of a policy, nil if they can.
func checkAssignable(p *policy.Policy) error {
	switch {
	case p == nil:
		return errors.New("its entry policy names none that exists")
	case !p.UsesLedger() || !p.Serves(policy.Lease):
		return errors.New("the policy has no credits to lease: take fixedWindow or quota, or RLS")
	case windowLength(p) < 2*time.Second:
		return errors.New("the policy's windows are shorter than 2 s: take RLS")
	}
	return nil
}

// windowLength returns the length of a policy's windows, about.
func windowLength(p *policy.Policy) time.Duration {
	w := p.Cadence.At(1 << 40)
	return time.Duration(w.End-w.Start) * time.Millisecond
}

// A budget is what the buckets of one key know together, over all streams of the node. Service.mu guards it.
type budget struct {
	buckets   int
	demand    float64        // of all of them, in requests a second
	lastGrant edgehook.Grant // zero before the first one
	// The prevOthers of the window before. Who asks first in a window may not be told of them.
	prevOthers, prevHolders int64
}

func (s *Service) joinBudget(id budgetID) *budget {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.budgets[id] == nil {
		s.budgets[id] = new(budget)
	}
	s.budgets[id].buckets++
	s.Counts.Buckets.Add(1)
	return s.budgets[id]
}

func (s *Service) leaveBudget(b *bucket) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.Counts.Buckets.Add(-1)
	b.shared.demand -= b.sharedDemand
	b.shared.buckets--
	if b.shared.buckets == 0 {
		delete(s.budgets, b.budgetID)
	}
}

// updateDemand adds the demand of a bucket to that of its budget.
func (s *Service) updateDemand(b *bucket) {
	s.mu.Lock()
	defer s.mu.Unlock()
	b.shared.demand += b.demand - b.sharedDemand
	b.sharedDemand = b.demand
}

// recordGrant notes what a grant says about the budget of a bucket.
func (s *Service) recordGrant(b *bucket, l *edgehook.Grant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := b.shared
	if l.Window.Start > g.lastGrant.Window.Start {
		g.prevOthers, g.prevHolders = g.lastGrant.Others, g.lastGrant.Holders
	}
	if l.Window.Start >= g.lastGrant.Window.Start {
		g.lastGrant = *l
	}
}

// outlook returns what is known of the budget of a bucket.
func (s *Service) outlook(b *bucket, now instant) outlook {
	s.mu.Lock()
	defer s.mu.Unlock()
	g, l := b.shared, &b.shared.lastGrant
	o := outlook{length: windowLength(b.resolved), limit: float64(b.resolved.Limit), margin: s.cfg.DeliveryDelay + b.margin}
	o.localDemand = max(g.demand, b.demand) * o.length.Seconds()
	o.otherDemand, o.buckets = float64(max(l.Others, g.prevOthers)), float64(g.buckets)*float64(max(1, l.Holders, g.prevHolders))
	if b.resolved.Kind == policy.Fair && l.Limit > 0 {
		o.limit = float64(l.Limit) // the part of the tenant
	}
	switch ends := instant(l.Ends); {
	case l.Limit == 0:
		o.left, o.windowEnd = o.limit, now+o.length
	case now >= ends-windowEndTolerance:
		o.left, o.windowEnd = o.limit, ends+(1+max(0, now-ends)/o.length)*o.length
	default:
		o.left, o.windowEnd = max(0, float64(l.Left-l.Limit)+o.limit), ends // the limit may be new
		if b.handle == l.Handle {
			o.granted = float64(b.granted)
		}
	}
	return o
}

// windowEndTolerance is by how much two answers may differ about the end of a window.
const windowEndTolerance = 100 * time.Millisecond
