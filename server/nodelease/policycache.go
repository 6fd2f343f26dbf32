package nodelease

import (
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/policy"
)

// A policyCache holds one value of type B for each policy: the state that a node needs to serve the
// policy. Any change to a policy replaces its value.
type policyCache[B any] struct {
	// mu guards byName.
	mu     sync.RWMutex
	byName map[string]*cacheEntry[B]
}

// A cacheEntry is a cached value with a copy of the policy for which it was created.
type cacheEntry[B any] struct {
	policy policy.Policy
	// lastEqual is the pointer that was last compared with policy and found equal.
	lastEqual atomic.Pointer[policy.Policy]
	value     B
}

// maxCachedPolicies bounds the size of a policyCache. When the bound is reached the whole cache is
// cleared, which drops the entries of deleted policies.
const maxCachedPolicies = 2 * policy.MaxPolicies

// get returns the cached value for p. It calls open to create the value if the policy is new or has
// changed.
func (b *policyCache[B]) get(p *policy.Policy, open func(p *policy.Policy) (B, error)) (B, error) {
	b.mu.RLock()
	g := b.byName[p.Name]
	b.mu.RUnlock()
	if g != nil && g.matches(p) {
		return g.value, nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if g := b.byName[p.Name]; g != nil && g.matches(p) {
		return g.value, nil
	}
	g = &cacheEntry[B]{policy: *p}
	var err error
	g.value, err = open(&g.policy)
	if err != nil {
		return g.value, err
	}
	if b.byName == nil || len(b.byName) >= maxCachedPolicies {
		b.byName = make(map[string]*cacheEntry[B])
	}
	b.byName[p.Name] = g
	return g.value, nil
}

// has reports whether the cache has a value for any version of the named policy.
func (b *policyCache[B]) has(name string) bool {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return b.byName[name] != nil
}

// matches reports whether the entry was created for a policy equal to p. Callers usually pass the
// same pointer again, so the pointer is compared first.
func (g *cacheEntry[B]) matches(p *policy.Policy) bool {
	if g.lastEqual.Load() == p {
		return true
	}
	if !g.policy.Equal(*p) {
		return false
	}
	g.lastEqual.Store(p)
	return true
}
