// Package catalog has the policies that a node or an edge process knows, in the form in which requests look them up.
//
// This package is not a stable API.
package catalog

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
)

// A Source has the policies that a Catalog caches. It must be safe for concurrent use.
type Source interface {
	// PolicyVersion returns a number that changes whenever a policy does. It is 0 before the first policy.
	PolicyVersion() uint64
	// Policies returns all policies, sorted by name, with their PolicyVersion.
	Policies() (version uint64, all []fsm.PolicyStatus)
	// Changed returns a channel that is closed when the policies may have changed.
	Changed() <-chan struct{}
}

// A replicaSource is the Source of a node.
type replicaSource struct{ *transport.Replica }

func (r replicaSource) PolicyVersion() (version uint64) {
	r.Query(func(m *fsm.Machine) { version = m.PolicyVersion() })
	return version
}

func (r replicaSource) Policies() (version uint64, all []fsm.PolicyStatus) {
	r.Query(func(m *fsm.Machine) { version, all = m.Policies() })
	return version, all
}

// A Catalog caches the policies of a Source, so that requests can look them up without a lock. It may
// lag slightly behind its Source. A Catalog is safe for concurrent use.
type Catalog struct {
	source  Source
	current atomic.Pointer[Snapshot]

	// mu serializes Refresh, so that an older snapshot never replaces a newer one.
	mu sync.Mutex
}

// A Snapshot is the immutable content of the catalog at one policy version.
type Snapshot struct {
	Version uint64
	// All is sorted by policy name.
	All    []*Entry
	ByName map[string]*Entry
	// ServesFleet is true if at least one policy supports Fleet.Reserve.
	ServesFleet bool
	// inShadow has the names of the policies that are in shadow mode.
	inShadow []string

	// These functions list, for error messages, the policies that support RateLimiter's Check,
	// Debit or Admit, Fleet.Reserve, and Edge.Acquire, respectively. Each list is computed on first
	// use.
	checkNames, fleetNames, permitNames func() string
	// domainUses returns the result of listDomainUses, which it computes on first use.
	domainUses func() map[string][]domainUse
}

// An Entry is one policy in the catalog.
type Entry struct {
	policy.Policy
	// ReportedLimit is the limit that the policy's decisions report.
	ReportedLimit int64
	// IsInherited is true if this cluster is a region and the policy belongs to the root.
	IsInherited bool
	// traits describes the policy to edges. It is shared between responses, and never modified.
	traits *tkcoordv1.PolicyTraits
	// sizes is nil until the first call of Sizes.
	sizes atomic.Pointer[fsm.SizeChecker]
}

// Sizes returns the checker of the policy's plans and patterns.
func (e *Entry) Sizes() *fsm.SizeChecker {
	if e.sizes.Load() == nil {
		e.sizes.CompareAndSwap(nil, fsm.NewSizeChecker(&e.Policy))
	}
	return e.sizes.Load()
}

// New returns the catalog of a replica. Call Run to keep it up to date.
func New(r *transport.Replica) *Catalog { return NewFrom(replicaSource{r}) }

// NewFrom is like New for any Source.
func NewFrom(source Source) *Catalog {
	c := &Catalog{source: source}
	c.current.Store(newSnapshot(0, nil))
	c.Refresh()
	return c
}

// Run keeps the catalog up to date until ctx ends.
func (c *Catalog) Run(ctx context.Context) {
	for {
		// NB: Take the channel before the Refresh, so that no change is missed.
		changed := c.source.Changed()
		c.Refresh()
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// Refresh implements decide.Catalog. It reloads the catalog from its Source if the policy version has changed.
func (c *Catalog) Refresh() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.source.PolicyVersion() != c.current.Load().Version {
		c.current.Store(newSnapshot(c.source.Policies()))
	}
}

// Current returns the content of the catalog, which must not be modified.
func (c *Catalog) Current() *Snapshot { return c.current.Load() }

func newSnapshot(version uint64, all []fsm.PolicyStatus) *Snapshot {
	p := &Snapshot{Version: version, ByName: make(map[string]*Entry, len(all))}
	for i := range all {
		e := &Entry{Policy: all[i].Policy, ReportedLimit: reportedLimit(&all[i].Policy), IsInherited: all[i].Inherited}
		e.traits = wire.PolicyTraits(&e.Policy)
		p.All, p.ByName[e.Name] = append(p.All, e), e
		if e.Shadow {
			p.inShadow = append(p.inShadow, e.Name)
		}
		p.ServesFleet = p.ServesFleet || e.Serves(policy.FleetLease)
	}
	p.checkNames = sync.OnceValue(func() string { return p.listNames(policy.Check, policy.Debit, policy.Admit) })
	p.fleetNames = sync.OnceValue(func() string { return p.listNames(policy.FleetLease) })
	p.permitNames = sync.OnceValue(func() string { return p.listNames(policy.Acquire) })
	p.domainUses = sync.OnceValue(p.listDomainUses)
	return p
}

// reportedLimit returns the limit that the decisions of p report.
func reportedLimit(p *policy.Policy) int64 {
	if p.Strategy == "" {
		return int64(p.Limit)
	}
	s, err := strategy.New(p.Params())
	if err != nil {
		return int64(p.Limit)
	}
	return int64(s.Limit())
}

// Find implements decide.Catalog.
func (c *Catalog) Find(name string) decide.Policy {
	e := c.Lookup(name)
	if e == nil {
		return decide.Policy{}
	}
	return decide.Policy{Policy: &e.Policy, ReportedLimit: e.ReportedLimit, IsInherited: e.IsInherited}
}

// Version implements decide.Catalog.
func (c *Catalog) Version() uint64 { return c.current.Load().Version }

// Lookup returns the entry of the named policy, or nil if there is none.
func (c *Catalog) Lookup(name string) *Entry { return c.current.Load().ByName[name] }

// TraitsOf returns the traits of the named policy, or nil if it is unknown. The caller must not modify them.
func (c *Catalog) TraitsOf(name string) *tkcoordv1.PolicyTraits {
	if e := c.Lookup(name); e != nil {
		return e.traits
	}
	return nil
}

// SourceOfRequestedPlans returns the name of the policy that stores the plans of the named one. It returns "" if a request cannot name
// a plan under the named policy, because that is unknown, has no plans, or is a concurrency limit.
func (c *Catalog) SourceOfRequestedPlans(name string) string {
	if c.Lookup(name) == nil { // The policy may just have been added.
		c.Refresh()
	}
	if e := c.Lookup(name); e != nil && len(e.Plans) > 0 && !e.Serves(policy.Acquire) {
		return e.PlanSource()
	}
	return ""
}

// LimitOf returns the limit that the decisions of a policy report for a key without a limit of its own,
// or 0 if the policy is unknown.
func (c *Catalog) LimitOf(name string) int64 {
	if e := c.Lookup(name); e != nil {
		return e.ReportedLimit
	}
	return 0
}

// Policies returns the policies of the Source, and a channel that is closed when they may
// have changed. The policies must not be modified.
func (c *Catalog) Policies() (all []*policy.Policy, changed <-chan struct{}) {
	// NB: Take the channel before the Refresh, so that no change is missed.
	changed = c.source.Changed()
	c.Refresh()
	for _, e := range c.Current().All {
		all = append(all, &e.Policy)
	}
	return all, changed
}

// ShadowPolicies returns the list of policies in shadow mode for an edge. mayUse reports whether the edge may
// use a policy. version is a policy version of this node's replica, which the list must cover.
func (c *Catalog) ShadowPolicies(version uint64, mayUse func(policy string) bool) *tkcoordv1.ShadowPolicies {
	if c.current.Load().Version < version {
		c.Refresh()
	}
	current := c.current.Load()
	names := slices.DeleteFunc(slices.Clone(current.inShadow), func(name string) bool { return !mayUse(name) })
	return &tkcoordv1.ShadowPolicies{PolicyVersion: current.Version, Names: names}
}

// AddShadowPolicies sets res.ShadowPolicies if the list that the sender of req has may be out of date.
func (c *Catalog) AddShadowPolicies(req *tkcoordv1.ExchangeRequest, res *tkcoordv1.ExchangeResponse, mayUse func(policy string) bool) {
	version := c.source.PolicyVersion()
	if version <= req.ShadowVersion {
		return
	}
	if list := c.ShadowPolicies(version, mayUse); req.ShadowVersion != 0 || len(list.Names) > 0 {
		res.ShadowPolicies = list
	}
}
