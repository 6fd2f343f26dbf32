package tier

import (
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/policy"
)

// books keep a book for each policy, with what a node needs to serve it. After
// any change of the policy it gets a new book, so that credits of the old one
// are not spent under the new one.
type books[B any] struct {
	mu sync.RWMutex // guards by
	by map[string]*page[B]
}

type page[B any] struct {
	policy policy.Policy
	seen   atomic.Pointer[policy.Policy] // the policy that was last compared and found equal
	book   B
}

// maxBooks bounds the books. Those of deleted policies are dropped when the
// bound is reached.
const maxBooks = 2 * policy.MaxPolicies

// of returns the book of a policy, made by open if there is none.
func (b *books[B]) of(p *policy.Policy, open func(p *policy.Policy) (B, error)) (B, error) {
	b.mu.RLock()
	g := b.by[p.Name]
	b.mu.RUnlock()
	if g != nil && g.is(p) {
		return g.book, nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if g := b.by[p.Name]; g != nil && g.is(p) {
		return g.book, nil
	}
	g = &page[B]{policy: *p}
	var err error
	g.book, err = open(&g.policy)
	if err != nil {
		return g.book, err
	}
	if b.by == nil || len(b.by) >= maxBooks {
		b.by = make(map[string]*page[B])
	}
	b.by[p.Name] = g
	return g.book, nil
}

// is reports whether the page is about this policy. Callers mostly pass the
// same pointer again, so that is compared first.
func (g *page[B]) is(p *policy.Policy) bool {
	if g.seen.Load() == p {
		return true
	}
	if g.policy != *p {
		return false
	}
	g.seen.Store(p)
	return true
}
