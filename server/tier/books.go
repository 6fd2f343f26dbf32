package tier

import (
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/policy"
)

// policyCache keep a book for each policy, with what a node needs to serve it. After
// any change of the policy it gets a new book, so that credits of the old one
// are not spent under the new one.
type policyCache[B any] struct {
	mu     sync.RWMutex // guards by
	byName map[string]*cacheEntry[B]
}

type cacheEntry[B any] struct {
	policy    policy.Policy
	lastEqual atomic.Pointer[policy.Policy] // the policy that was last compared and found equal
	value     B
}

// maxCachedPolicies bounds the books. Those of deleted policies are dropped when the
// bound is reached.
const maxCachedPolicies = 2 * policy.MaxPolicies

// get returns the book of a policy, made by open if there is none.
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

// matches reports whether the page is about this policy. Callers mostly pass the
// same pointer again, so that is compared first.
func (g *cacheEntry[B]) matches(p *policy.Policy) bool {
	if g.lastEqual.Load() == p {
		return true
	}
	if g.policy != *p {
		return false
	}
	g.lastEqual.Store(p)
	return true
}
