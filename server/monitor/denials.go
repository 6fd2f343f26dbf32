package monitor

import (
	"cmp"
	"container/list"
	"slices"
	"strings"
	"sync"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// These constants bound the denials that a node keeps by key, to about 25 MiB.
const (
	// DenialRetentionMs is how long a DenialGroup is reported after its last denial.
	DenialRetentionMs = 7 * 24 * 3_600_000
	// maxDeniedKeys bounds the keys of all policies together.
	maxDeniedKeys = 20_000
	// maxGroupsPerKey bounds the groups of one key under one policy.
	maxGroupsPerKey = 16
	// maxGroupGapMs is the longest pause between two denials of one group.
	maxGroupGapMs = 60_000
	// maxListedGroups bounds KeyDenials.Groups.
	maxListedGroups = 200
)

// A DenialCause says which limit has refused a request, and why.
type DenialCause struct {
	// Window is strategy.Decision.Window.
	Policy, Window string
	Reason         strategy.Reason
}

// A DenialGroup counts denials of one key that have the same cause, and follow each other within a minute.
type DenialGroup struct {
	DenialCause
	// FirstAt and LastAt are in Unix ms on the cluster clock.
	FirstAt, LastAt int64
	Count           int64
}

// absorb adds other to g if they belong to one group, and reports whether they do.
func (g *DenialGroup) absorb(other *DenialGroup) bool {
	isFarApart := other.FirstAt > g.LastAt+maxGroupGapMs || g.FirstAt > other.LastAt+maxGroupGapMs
	if isFarApart || g.DenialCause != other.DenialCause {
		return false
	}
	g.FirstAt, g.LastAt, g.Count = min(g.FirstAt, other.FirstAt), max(g.LastAt, other.LastAt), saturatingAdd(g.Count, other.Count)
	return true
}

// addToGroup adds g to the one of groups to which it belongs, and reports whether there is one.
func addToGroup(groups []DenialGroup, g *DenialGroup) bool {
	for i := len(groups) - 1; i >= 0; i-- {
		if groups[i].absorb(g) {
			return true
		}
	}
	return false
}

func compareNewestFirst(a, b DenialGroup) int {
	return cmp.Or(cmp.Compare(b.LastAt, a.LastAt), cmp.Compare(a.Policy, b.Policy), cmp.Compare(a.Window, b.Window),
		cmp.Compare(a.Reason, b.Reason))
}

// KeyDenials has the recent denials of one key.
type KeyDenials struct {
	// Groups is sorted by LastAt, newest first.
	Groups []DenialGroup
	// CompleteSince is the time up to which denials may have been forgotten, in Unix ms on the cluster clock.
	CompleteSince int64
}

// Add adds the denials that another node has recorded to d.
func (d *KeyDenials) Add(other KeyDenials) {
	all := slices.Concat(d.Groups, other.Groups)
	slices.SortFunc(all, compareNewestFirst)
	d.Groups, d.CompleteSince = nil, max(d.CompleteSince, other.CompleteSince)
	for _, g := range all {
		if addToGroup(d.Groups, &g) {
			continue
		}
		if len(d.Groups) == maxListedGroups {
			d.CompleteSince = max(d.CompleteSince, g.LastAt)
			return
		}
		d.Groups = append(d.Groups, g)
	}
}

// KeyDenials returns the denials of a key that this node has recorded, under the policies for which selects is
// true. CompleteSince does not account for the time before the Hub was created.
func (h *Hub) KeyDenials(key string, selects func(policy string) bool) (d KeyDenials) {
	if h == nil {
		return d
	}
	found := h.deniedKeys.find(truncateKey(key), selects)
	d.CompleteSince = h.cfg.Now() - DenialRetentionMs
	found.Groups = slices.DeleteFunc(found.Groups, func(g DenialGroup) bool { return g.LastAt < d.CompleteSince })
	d.Add(found)
	return d
}

// RecordDenial adds one refused request to the denials of its key, and counts it nowhere else. The other methods
// that record a request do that themselves.
func (h *Hub) RecordDenial(key string, cause DenialCause) {
	if h != nil {
		h.deniedKeys.add(h.cfg.Now(), truncateKey(key), cause, 1)
	}
}

// deniedKeys keeps the latest denials of each key. A key takes the same room however often it is denied, and a
// policy loses keys to another one only while it has more than an equal share of maxDeniedKeys. The zero value is
// empty.
type deniedKeys struct {
	mu       sync.Mutex // guards the fields below
	byPolicy map[string]*policyDenials
	// size is the number of keys of all policies.
	size int
	// donor is the policy that has last lost a key to another one, or nil.
	donor *policyDenials
	// completeSince covers the policies that were removed from byPolicy; see KeyDenials.CompleteSince.
	completeSince int64
}

// policyDenials has the denied keys of one policy.
type policyDenials struct {
	name string
	// order has a *deniedKey for each key, and the one that was denied last is at the front.
	order list.List
	byKey map[string]*list.Element
	// completeSince covers the keys that were evicted.
	completeSince int64
}

// A deniedKey has the denials of one key under one policy. Its groups are not sorted, and there is at least one.
type deniedKey struct {
	key string
	KeyDenials
}

// add records n denials at the time now, in Unix ms.
func (s *deniedKeys) add(now int64, key string, cause DenialCause, n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	k, g := s.touchKey(cause.Policy, key), DenialGroup{cause, now, now, n}
	if addToGroup(k.Groups, &g) {
		return
	}
	if len(k.Groups) == maxGroupsPerKey {
		slices.SortFunc(k.Groups, compareNewestFirst)
		k.Groups, k.CompleteSince = k.Groups[:maxGroupsPerKey-1], max(k.CompleteSince, k.Groups[maxGroupsPerKey-1].LastAt)
	}
	k.Groups = append(k.Groups, g)
}

// touchKey finds or creates the entry of a key, and moves it to the front of its policy's order.
func (s *deniedKeys) touchKey(policy, key string) *deniedKey {
	p := s.byPolicy[policy]
	if p == nil {
		if s.byPolicy == nil {
			s.byPolicy = make(map[string]*policyDenials)
		}
		p = &policyDenials{name: policy, byKey: make(map[string]*list.Element)}
		s.byPolicy[policy] = p
	}
	if e := p.byKey[key]; e != nil {
		p.order.MoveToFront(e)
		return e.Value.(*deniedKey)
	}
	k := &deniedKey{strings.Clone(key), KeyDenials{CompleteSince: p.completeSince}}
	p.byKey[k.key] = p.order.PushFront(k)
	s.size++
	if s.size > maxDeniedKeys {
		s.evictOldestKey(s.chooseDonor(p))
	}
	return k
}

// chooseDonor returns the policy that must give up a key for the newest key of p.
func (s *deniedKeys) chooseDonor(p *policyDenials) *policyDenials {
	share := maxDeniedKeys / len(s.byPolicy)
	if len(p.byKey) > max(1, share) {
		return p
	}
	for _, other := range s.byPolicy { // The keys exceed the sum of all shares, so the loop finds a donor.
		if isOtherPolicy := s.donor != nil && s.donor != p; isOtherPolicy && len(s.donor.byKey) > share {
			break
		}
		s.donor = other
	}
	return s.donor
}

func (s *deniedKeys) evictOldestKey(p *policyDenials) {
	k := p.order.Remove(p.order.Back()).(*deniedKey)
	delete(p.byKey, k.key)
	s.size--
	p.completeSince = max(p.completeSince, slices.MinFunc(k.Groups, compareNewestFirst).LastAt)
	if len(p.byKey) == 0 {
		delete(s.byPolicy, p.name)
		s.completeSince = max(s.completeSince, p.completeSince)
	}
}

// find returns a copy of all groups of a key under the selected policies, in no particular order.
func (s *deniedKeys) find(key string, selects func(policy string) bool) KeyDenials {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := KeyDenials{CompleteSince: s.completeSince}
	for name, p := range s.byPolicy {
		found := KeyDenials{CompleteSince: p.completeSince}
		if e := p.byKey[key]; e != nil {
			found = e.Value.(*deniedKey).KeyDenials
		}
		if selects(name) {
			all.Groups, all.CompleteSince = append(all.Groups, found.Groups...), max(all.CompleteSince, found.CompleteSince)
		}
	}
	return all
}
