package decide

import (
	"hash/maphash"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/strategy"
)

// The requests of one key arrive at any node of a region, so no node can tell by itself whether the key would exceed its half or its
// fallback in a cut. Each node therefore only samples its requests, and the region's leader takes the samples for its Rehearsal.

const (
	// maxSampledParts bounds the parts of the samples that a node keeps between two calls of TakeSamples.
	maxSampledParts = 4096
	// maxSampleAge is how long samples stay of use if no leader takes them.
	maxSampleAge = 10 * time.Second
)

// A sampler merges the requests that differ only in their costs. It is safe for concurrent use.
type sampler struct {
	mu      sync.Mutex // guards the fields below
	byShape map[uint64]*tkcoordv1.RequestSample
	parts   int
	// seen counts the calls of add since begunAt, and sampled counts those that have found room.
	seen, sampled int
	begunAt       time.Time
}

// add counts the given number of requests with these parts. describe returns the sample for the first requests of their shape.
func (s *sampler) add(shape uint64, parts []fsm.Part, requests int64, describe func() *tkcoordv1.RequestSample) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byShape == nil || time.Since(s.begunAt) > maxSampleAge {
		s.byShape, s.parts, s.seen, s.sampled, s.begunAt = make(map[uint64]*tkcoordv1.RequestSample), 0, 0, 0, time.Now()
	}
	s.seen++
	if s.parts >= maxSampledParts { // Counting only the known shapes from here on would favor the busy keys.
		return
	}
	sample, offset := s.byShape[shape], time.Since(s.begunAt).Milliseconds()
	if sample == nil {
		sample = describe()
		sample.FirstMs, s.byShape[shape], s.parts = offset, sample, s.parts+len(parts)
	}
	sample.Requests, sample.LastMs, s.sampled = sample.Requests+requests, offset, s.sampled+1
	for i := range parts {
		sample.Parts[i].Cost += float64(requests) * float64(max(1, parts[i].Cost))
	}
}

// TakeSamples returns the samples of the requests since the previous call, or nil if there are none.
func (d *Decider) TakeSamples() *tkcoordv1.RequestSamples {
	s := &d.samples
	s.mu.Lock()
	defer s.mu.Unlock()
	byShape, age := s.byShape, time.Since(s.begunAt)
	s.byShape = nil
	if byShape == nil || age > maxSampleAge {
		return nil
	}
	taken := &tkcoordv1.RequestSamples{AgeMs: age.Milliseconds(), Weight: float64(s.seen) / float64(s.sampled)}
	for _, sample := range byShape {
		taken.Samples = append(taken.Samples, sample)
	}
	return taken
}

// A payer says what has paid for sampled requests on the healthy link.
type payer uint8

const (
	// paidByCharge is a request that has passed through the Decider.
	paidByCharge payer = iota
	paidByReservation
	// paidByEdge is a lease of the SDK, whose requests become charges when the lease runs out.
	paidByEdge
	// paidByLeaseOnly is a lease whose holder sends no charges, so that no fallback serves it.
	paidByLeaseOnly
	paidByConcurrencyLimit
)

// sampleRequest samples q, unless its limits have denied it. decisions is empty if nobody has decided q.
func (d *Decider) sampleRequest(q *request, decisions []strategy.Decision) {
	isWithinLimit := func(i int) bool {
		if len(decisions) == 0 {
			return true
		}
		x := &decisions[i]
		isDecidedByLimit := !x.Fallback && !x.Reason.Undecided() && !strategy.PropertiesOf(x.Reason).HeldElsewhere
		return x.Allowed || !isDecidedByLimit
	}
	by := paidByCharge
	if q.Reservation != nil {
		by = paidByReservation
	}
	if q.Mode == fsm.ModeAll {
		if q.every(isWithinLimit) || q.admitsIf(isWithinLimit) {
			d.sample(q.Parts, 1, by)
		}
		return
	}
	for i := range q.Parts {
		if q.isInherited(i) && isWithinLimit(i) {
			d.sample(q.Parts[i:i+1], 1, by)
		}
	}
}

// SampleEdge samples the units that the SDK has spent from a lease of a key, each as one request. Like the next two methods, it does
// nothing unless this cluster has inherited the policy from the root.
func (d *Decider) SampleEdge(policy, key string, units int64) {
	d.sampleKey(policy, key, units, paidByEdge)
}

// SampleLeaseOnly samples requests that only a lease can admit, such as those under a Fleet lease.
func (d *Decider) SampleLeaseOnly(policy string, requests int64) {
	d.sampleKey(policy, "", requests, paidByLeaseOnly)
}

// SampleConcurrency samples one request that a concurrency limit has admitted.
func (d *Decider) SampleConcurrency(policy string) {
	d.sampleKey(policy, "", 1, paidByConcurrencyLimit)
}

func (d *Decider) sampleKey(policy, key string, requests int64, by payer) {
	if requests > 0 && d.catalog.Find(policy).IsInherited {
		d.sample([]fsm.Part{{Policy: policy, Key: key, Cost: 1}}, requests, by)
	}
}

var shapeSeed = maphash.MakeSeed()

// sample samples the given number of requests, each of which needs the parts together.
func (d *Decider) sample(parts []fsm.Part, requests int64, by payer) {
	var shape maphash.Hash
	shape.SetSeed(shapeSeed)
	maphash.WriteComparable(&shape, by)
	for _, x := range parts {
		x.Cost = 0
		maphash.WriteComparable(&shape, x)
	}
	d.samples.add(shape.Sum64(), parts, requests, func() *tkcoordv1.RequestSample {
		sample := &tkcoordv1.RequestSample{ReportedByEdge: by == paidByEdge}
		for _, x := range parts {
			sample.Parts = append(sample.Parts, d.describePart(&x, by))
		}
		return sample
	})
}

// describePart returns the sample of a part, without its cost.
func (d *Decider) describePart(x *fsm.Part, by payer) *tkcoordv1.PartSample {
	p := d.catalog.Find(x.Policy)
	part := &tkcoordv1.PartSample{KeyHash: hashKey(x.Policy, x.Key), Alternative: x.Alternative}
	if p.IsInherited {
		part.Policy = x.Policy
	}
	if mayFailInCut := p.IsInherited && !p.Shadow && !x.Shadow; !mayFailInCut {
		return part
	}
	var o fsm.Outlook
	if by != paidByLeaseOnly && by != paidByConcurrencyLimit {
		now := d.replica.Now()
		d.replica.Query(func(m *fsm.Machine) { o = m.OutlookOf(x, by == paidByReservation, now) })
	}
	switch isLeased := by == paidByEdge || by == paidByLeaseOnly; {
	case len(o.AtHome) > 0:
		part.Reason = tkcoordv1.OutageReason_OUTAGE_REASON_NO_HOME // It applies to the cuts that begin before the key's first request.
	case o.HasEscrow || isLeased:
		part.Reason = tkcoordv1.OutageReason_OUTAGE_REASON_ESCROW
	case o.MayHaveHome:
		part.Reason = tkcoordv1.OutageReason_OUTAGE_REASON_NO_HOME
	default:
		part.Reason = tkcoordv1.OutageReason_OUTAGE_REASON_NEEDS_ROOT
	}
	for _, limit := range o.AtHome {
		half := allowanceToProto(&limit, x.Key)
		half.Units /= 2
		part.Halves = append(part.Halves, half)
	}
	if o.Fallback != nil {
		part.Fallback = allowanceToProto(o.Fallback, x.Key)
	}
	return part
}

func allowanceToProto(a *fsm.Allowance, key string) *tkcoordv1.Allowance {
	if a.IsShared {
		key = ""
	}
	return &tkcoordv1.Allowance{Id: hashKey(a.Policy, key), Units: float64(a.Units), RefillMs: int64(a.RefillTime), Paced: a.IsPaced}
}

// hashKey returns the same number on all nodes.
func hashKey(policy, key string) uint64 { return xxhash.Sum64String(policy + "\x00" + key) }
