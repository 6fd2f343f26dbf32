package rpc

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/strategy"
	"github.com/tkcoord/tkcoord/internal/wire"
	"github.com/tkcoord/tkcoord/server/decide"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc/codes"
)

// A catalog caches the policies of this node's replica, so that requests can look them up without a
// lock. It may lag slightly behind the replica. A catalog is safe for concurrent use.
type catalog struct {
	replica *transport.Replica
	current atomic.Pointer[catalogSnapshot]

	// mu serializes refresh, so that an older snapshot never replaces a newer one.
	mu sync.Mutex
}

// A catalogSnapshot is the immutable content of the catalog at one policy version.
type catalogSnapshot struct {
	version uint64
	// all is sorted by policy name.
	all    []*catalogEntry
	byName map[string]*catalogEntry
	// servesFleet is true if at least one policy supports Fleet.Reserve.
	servesFleet bool
	// inShadow has the names of the policies that are in shadow mode.
	inShadow []string

	// These functions list, for error messages, the policies that support RateLimiter's Check,
	// Debit or Admit, Fleet.Reserve, and Edge.Acquire, respectively. Each list is computed on first
	// use.
	checkNames, fleetNames, permitNames func() string
	// domainUses returns the result of listDomainUses, which it computes on first use.
	domainUses func() map[string][]domainUse
}

// A catalogEntry is one policy in the catalog.
type catalogEntry struct {
	policy.Policy
	// reportedLimit is the limit that the policy's decisions report.
	reportedLimit int64
	// inherited is true if this cluster is a region and the policy belongs to the root.
	inherited bool
	// traits describes the policy to edges. It is shared between responses, and never modified.
	traits *tkcoordv1.PolicyTraits
}

func newCatalog(r *transport.Replica) *catalog {
	c := &catalog{replica: r}
	c.current.Store(newCatalogSnapshot(0, nil))
	c.refresh()
	return c
}

// run keeps the catalog up to date until ctx ends.
func (c *catalog) run(ctx context.Context) {
	for {
		// NB: Take the channel before the refresh, so that no change is missed.
		changed := c.replica.Changed()
		c.refresh()
		select {
		case <-ctx.Done():
			return
		case <-changed:
		}
	}
}

// refresh reloads the catalog from the replica if the policy version has changed.
func (c *catalog) refresh() {
	c.mu.Lock()
	defer c.mu.Unlock()
	var version uint64
	var all []fsm.PolicyStatus
	c.replica.Query(func(m *fsm.Machine) {
		version = m.PolicyVersion()
		if version != c.current.Load().version {
			version, all = m.Policies()
		}
	})
	if version != c.current.Load().version {
		c.current.Store(newCatalogSnapshot(version, all))
	}
}

func newCatalogSnapshot(version uint64, all []fsm.PolicyStatus) *catalogSnapshot {
	p := &catalogSnapshot{version: version, byName: make(map[string]*catalogEntry, len(all))}
	for i := range all {
		e := &catalogEntry{Policy: all[i].Policy, reportedLimit: reportedLimit(&all[i].Policy), inherited: all[i].Inherited}
		e.traits = wire.PolicyTraits(&e.Policy)
		p.all, p.byName[e.Name] = append(p.all, e), e
		if e.Shadow {
			p.inShadow = append(p.inShadow, e.Name)
		}
		p.servesFleet = p.servesFleet || e.Serves(policy.FleetLease)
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
func (c *catalog) Find(name string) decide.Policy {
	e := c.find(name)
	if e == nil {
		return decide.Policy{}
	}
	return decide.Policy{Policy: &e.Policy, ReportedLimit: e.reportedLimit, IsInherited: e.inherited}
}

// Version implements decide.Catalog.
func (c *catalog) Version() uint64 { return c.current.Load().version }

// Refresh implements decide.Catalog.
func (c *catalog) Refresh() { c.refresh() }

// find returns the entry of the named policy, or nil if there is none.
func (c *catalog) find(name string) *catalogEntry { return c.current.Load().byName[name] }

// require returns nil if all policies that c names exist and support its operation. Otherwise it
// returns the status error that the ThrottleKit contract specifies.
func (p *catalogSnapshot) require(c *call) error {
	needs := c.needs
	if c.charge != nil {
		needs = c.charge.Operation
	}
	if needs == noPolicy {
		return nil
	}
	for name := range c.policyNames {
		e := p.byName[name]
		if c.charge != nil && c.charge.IsKeyPeek() && e != nil {
			continue
		}
		if e == nil || !e.Serves(needs) {
			return p.policyError(c, name)
		}
	}
	return nil
}

// policyError returns the error for a policy of c that does not exist, or does not support the
// operation.
func (p *catalogSnapshot) policyError(c *call, name string) error {
	e := p.byName[name]
	switch {
	case c.needs == policy.FleetLease:
		return wire.Error(codes.NotFound, "fleet: no leasable policy "+quoted(name)+"; leasable policies: "+p.fleetNames(),
			reason.UnknownPolicy, nil)
	case c.needs == policy.Acquire && e == nil:
		return wire.Error(codes.NotFound, "unknown policy "+quoted(name)+"; policies with permits: "+p.permitNames(),
			reason.UnknownPolicy, nil)
	case c.needs == policy.Acquire:
		return wire.Error(codes.Unimplemented, "policy "+quoted(name)+" has no permits; policies with permits: "+p.permitNames(),
			reason.Unsupported, nil)
	case e == nil:
		return wire.Error(codes.NotFound, "unknown policy "+quoted(name)+"; configured policies: "+p.checkNames(),
			reason.UnknownPolicy, nil)
	default:
		return wire.Error(codes.Unimplemented, "policy "+quoted(name)+" does not support "+c.describeOperation(),
			reason.Unsupported, nil)
	}
}

// describeOperation names what the caller of c has asked for, in the words of its API.
func (c *call) describeOperation() string {
	if c.charge != nil && c.charge.Reservation != nil {
		return "reserve"
	}
	return c.contractName()
}

// maxListedBytes bounds the list of policy names in an error message, because gRPC clients reject a
// status message that is longer than a few KiB.
const maxListedBytes = 2048

// listNames formats, for an error message, the names of the policies that support one of the
// operations. The names are sorted by operation and then by name.
func (p *catalogSnapshot) listNames(operations ...policy.Operation) string {
	var b strings.Builder
	more := 0
	for i, op := range operations {
		for _, e := range p.all {
			switch {
			case !e.Serves(op) || slices.ContainsFunc(operations[:i], e.Serves):
			case more > 0 || b.Len()+len(e.Name) > maxListedBytes:
				more++
			case b.Len() > 0:
				b.WriteString(", " + quoted(e.Name))
			default:
				b.WriteString(quoted(e.Name))
			}
		}
	}
	switch {
	case more > 0:
		return fmt.Sprintf("%s and %d more", b.String(), more)
	case b.Len() == 0:
		return "(none)"
	}
	return b.String()
}

// quoted formats a name as a JSON string. It truncates a name that is too long to be a policy name.
func quoted(name string) string {
	if len(name) > policy.MaxNameLen {
		name = strings.ToValidUTF8(name[:policy.MaxNameLen], "") + "..."
	}
	var b bytes.Buffer
	enc := json.NewEncoder(&b)
	enc.SetEscapeHTML(false)
	_ = enc.Encode(name) // Encoding a string cannot fail.
	return strings.TrimSuffix(b.String(), "\n")
}

// findTraits returns the traits of the named policy, or nil if it is unknown.
func (c *catalog) findTraits(name string) *tkcoordv1.PolicyTraits {
	if e := c.find(name); e != nil {
		return e.traits
	}
	return nil
}
