package decide

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// These durations are in ms.
const (
	// rehearsedCut is the length of the cut that a Rehearsal predicts. A limit with a longer period is available once in each cut.
	rehearsedCut = 15 * 60_000
	// recentPeriod is the time that the counts of a Rehearsal cover.
	recentPeriod = int64(localityBuckets * localityBucketWidth / time.Millisecond)
	// keyMemory is how long a Rehearsal remembers an idle key, which is as long as the key's home keeps it.
	keyMemory = 60 * 60_000
	// edgeReportPeriod is the time over which the units in a report of the SDK may have been spent.
	edgeReportPeriod = 15_000
)

// maxRehearsed bounds the keys and the allowances that a Rehearsal remembers. Further keys count as known, and further
// allowances as unused at each call of Add.
const maxRehearsed = 1 << 17

// A Rehearsal predicts which of a region's requests would be served in a cut. It passes the samples of all nodes through the halves
// and fallbacks that would apply, each of which it approximates by a token bucket or a fixed window. All instants are in Unix ms on the
// node's wall clock. The zero value is ready to use. A Rehearsal is not safe for concurrent use.
type Rehearsal struct {
	// refilledAt has, by its ID, the time at which an allowance will have all of its units again.
	refilledAt map[uint64]float64
	keys       map[uint64]rehearsedKey // by PartSample.KeyHash
	policies   map[string]*rehearsedPolicy
	// rounds has the counts of the recent calls of Add, oldest first.
	rounds []round
}

type rehearsedKey struct {
	// firstSeenAt is when the key first appeared, or 0 if it may be older than the Rehearsal. seenAt is when it last appeared.
	firstSeenAt, seenAt int64
	// served is the share of the key's latest requests that its own policy would serve, in [0, 1].
	served float64
	// stackedWith is the least served of the other keys in the key's latest stack, or 0. The SDK reports each key of a stack by itself.
	stackedWith uint64
}

// A rehearsedPolicy has the times of a policy's first request, of its latest one, and of its latest new key.
type rehearsedPolicy struct{ firstAt, seenAt, newKeyAt int64 }

type round struct {
	at       int64
	byPolicy map[string]outcomes
}

// outcomes counts requests by the tkcoordv1.OutageReason for which they would not be served. The index 0 counts the served ones.
type outcomes [tkcoordv1.OutageReason_OUTAGE_REASON_STACK + 1]float64

// A timedSample is a sample with the times of its first and last request, and with the weight of its node's samples.
type timedSample struct {
	*tkcoordv1.RequestSample
	first, last int64
	weight      float64
}

// Add rehearses the samples that were taken from the nodes at takenAt. An element of byNode may be nil.
func (r *Rehearsal) Add(byNode []*tkcoordv1.RequestSamples, takenAt time.Time) {
	if r.keys == nil {
		r.refilledAt, r.keys, r.policies = make(map[uint64]float64), make(map[uint64]rehearsedKey), make(map[string]*rehearsedPolicy)
	}
	now := takenAt.UnixMilli()
	maps.DeleteFunc(r.refilledAt, func(_ uint64, at float64) bool { return at < float64(now-recentPeriod) })
	maps.DeleteFunc(r.keys, func(_ uint64, k rehearsedKey) bool { return k.seenAt < now-keyMemory })
	maps.DeleteFunc(r.policies, func(_ string, p *rehearsedPolicy) bool { return p.seenAt < now-keyMemory })
	r.rounds = slices.DeleteFunc(r.rounds, func(x round) bool { return x.at <= now-recentPeriod })

	var all []timedSample
	for _, node := range byNode {
		for _, s := range node.GetSamples() {
			all = append(all, timedSample{s, now - node.AgeMs + s.FirstMs, now - node.AgeMs + s.LastMs, node.Weight})
		}
	}
	slices.SortFunc(all, func(a, b timedSample) int { return cmp.Compare(a.first, b.first) })
	counts := make(map[string]outcomes)
	for i := range all {
		r.rehearseSample(&all[i], counts)
	}
	r.rounds = append(r.rounds, round{now, counts})
}

// rehearseSample adds the requests of s to the counts of each of its policies.
func (r *Rehearsal) rehearseSample(s *timedSample, counts map[string]outcomes) {
	shares, reasons := make([]float64, len(s.Parts)), make([]tkcoordv1.OutageReason, len(s.Parts))
	served, bestAlternative := 1.0, -1.0
	for i, part := range s.Parts {
		shares[i], reasons[i] = r.rehearsePart(s, part)
		if part.Alternative {
			bestAlternative = max(bestAlternative, shares[i])
		} else {
			served = min(served, shares[i])
		}
	}
	if bestAlternative >= 0 {
		served = min(served, bestAlternative)
	}
	if !s.ReportedByEdge {
		r.rememberStack(s.Parts, shares)
	} else if other := r.keys[r.keys[s.Parts[0].KeyHash].stackedWith]; other.seenAt > s.last-recentPeriod {
		served = min(served, other.served)
	}
	requests := float64(s.Requests) * s.weight
	for i, part := range s.Parts {
		if part.Policy == "" || slices.ContainsFunc(s.Parts[:i], func(x *tkcoordv1.PartSample) bool { return x.Policy == part.Policy }) {
			continue
		}
		c, servedByPart := counts[part.Policy], max(shares[i], served)
		c[0] += requests * served
		c[reasons[i]] += requests * (1 - servedByPart)
		c[tkcoordv1.OutageReason_OUTAGE_REASON_STACK] += requests * (servedByPart - served)
		counts[part.Policy] = c
	}
}

// rememberStack sets rehearsedKey.stackedWith for the parts of a request, of which the given shares would be served.
func (r *Rehearsal) rememberStack(parts []*tkcoordv1.PartSample, shares []float64) {
	for i, part := range parts {
		k, isRemembered := r.keys[part.KeyHash]
		if !isRemembered {
			continue
		}
		k.stackedWith = 0
		least := math.Inf(1)
		for j, other := range parts {
			mayFailStack := !other.Alternative && other.Reason != tkcoordv1.OutageReason_OUTAGE_REASON_UNSPECIFIED
			if j != i && mayFailStack && shares[j] < least {
				k.stackedWith, least = other.KeyHash, shares[j]
			}
		}
		r.keys[part.KeyHash] = k
	}
}

// rehearsePart returns the share of the requests of s that a part would let pass, and the main reason why it would fail the others.
func (r *Rehearsal) rehearsePart(s *timedSample, part *tkcoordv1.PartSample) (served float64, reason tkcoordv1.OutageReason) {
	if part.Reason == 0 {
		return 1, 0
	}
	k, atHome := r.noteKey(s, part)
	byHalves, byFallback, reason := 1.0, 0.0, min(part.Reason, tkcoordv1.OutageReason_OUTAGE_REASON_STACK)
	for _, half := range part.Halves {
		byHalves = min(byHalves, r.spend(half, s, part.Cost))
	}
	if part.Fallback != nil && atHome < 1 {
		byFallback, reason = r.spend(part.Fallback, s, part.Cost), tkcoordv1.OutageReason_OUTAGE_REASON_OVER_FALLBACK
	}
	if atHome*(1-byHalves) > (1-atHome)*(1-byFallback) {
		reason = tkcoordv1.OutageReason_OUTAGE_REASON_OVER_HALF
	}
	k.served = atHome*byHalves + (1-atHome)*byFallback
	storeIfRoom(r.keys, part.KeyHash, k)
	return k.served, reason
}

// noteKey returns the updated record of a part's key, and the probability that the key would be at home in the cut.
//
// No key gets a home during a cut. If new keys keep arriving, as the visitors of a web site do, a key that is at home now has one only
// in those cuts that have begun after its first request.
func (r *Rehearsal) noteKey(s *timedSample, part *tkcoordv1.PartSample) (k rehearsedKey, atHome float64) {
	p := r.policies[part.Policy]
	if p == nil {
		p = &rehearsedPolicy{firstAt: s.first}
		r.policies[part.Policy] = p
	}
	k, isRemembered := r.keys[part.KeyHash]
	looksNew := !isRemembered && len(part.Halves) == 0
	knowsRecentKeys := s.first > p.firstAt+recentPeriod // In the first samples, all keys look new.
	if looksNew && knowsRecentKeys {
		k.firstSeenAt, p.newKeyAt = s.first, s.first
	}
	k.seenAt, p.seenAt = s.last, s.last
	switch {
	case len(part.Halves) == 0:
		return k, 0
	case p.newKeyAt < s.last-recentPeriod:
		return k, 1
	}
	return k, min(1, max(0, float64(s.last-k.firstSeenAt)/rehearsedCut))
}

// spend charges an allowance for as many requests of s as it admits, and returns their share. cost is that of all requests together.
func (r *Rehearsal) spend(a *tkcoordv1.Allowance, s *timedSample, cost float64) (share float64) {
	requests, refill := float64(s.Requests), min(cmp.Or(a.RefillMs, rehearsedCut), rehearsedCut)
	if cost/requests > a.Units {
		return 0
	}
	id, first, last := a.Id, s.first, s.last
	if s.ReportedByEdge {
		first -= edgeReportPeriod
	}
	if s.ReportedByEdge && refill < edgeReportPeriod {
		// The report gets a bucket of its own, because it covers a time that the key's later checks have already passed.
		id++
	}
	if !a.Paced && refill <= recentPeriod { // A longer window would make the figure swing between its start and its end.
		first, last = first-first%refill, last-last%refill
	}
	// Each request occupies the allowance for step ms. The tolerance covers the rounding of the instants.
	const tolerance = 0.01
	step, from := cost/requests/a.Units*float64(refill), max(r.refilledAt[id], float64(first))
	admitted := min(requests, max(0, math.Floor((float64(last+refill)-from)/step+tolerance)))
	storeIfRoom(r.refilledAt, id, from+admitted*step*s.weight)
	return admitted / requests
}

func storeIfRoom[V any](table map[uint64]V, id uint64, value V) {
	if _, exists := table[id]; exists || len(table) < maxRehearsed {
		table[id] = value
	}
}

// Outlooks returns the prediction for each policy that has had requests in about the last minute. The policies with the most
// requests that would not be served come first.
func (r *Rehearsal) Outlooks() (all []*tkcoordv1.PolicyOutlook) {
	sums := make(map[string]outcomes)
	for _, x := range r.rounds {
		for policy, counts := range x.byPolicy {
			sum := sums[policy]
			for i, n := range counts {
				sum[i] += n
			}
			sums[policy] = sum
		}
	}
	for policy, sum := range sums {
		o, total := &tkcoordv1.PolicyOutlook{Policy: policy, UnservedByReason: make([]int64, len(sum))}, 0.0
		for reason, n := range sum { // Rounding the running total keeps the sum of the counts exact.
			total += n
			o.UnservedByReason[reason], o.Requests = int64(math.Round(total))-o.Requests, int64(math.Round(total))
		}
		o.Served, o.UnservedByReason[0] = o.UnservedByReason[0], 0
		if o.Served < o.Requests {
			o.MainReason = tkcoordv1.OutageReason(1 + slices.Index(sum[1:], slices.Max(sum[1:])))
		}
		all = append(all, o)
	}
	slices.SortFunc(all, func(a, b *tkcoordv1.PolicyOutlook) int {
		return cmp.Or(cmp.Compare(b.Requests-b.Served, a.Requests-a.Served), cmp.Compare(a.Policy, b.Policy))
	})
	return all
}
