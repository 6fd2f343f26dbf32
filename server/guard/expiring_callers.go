package guard

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

const (
	// maxExpiringCallers bounds the callers that a node reports, and those that it remembers after they
	// have disconnected.
	maxExpiringCallers = 1000
	// rememberCallerFor is for how long a caller is reported after it has last connected. It covers a
	// job that connects briefly once a day, such as a backup.
	rememberCallerFor = 26 * time.Hour
)

// A callerName identifies the holder of a certificate across renewals.
type callerName struct {
	name string
	role access.Role
}

// A callerExpiry is the end of a caller's certificate.
type callerExpiry struct {
	pki.Expiry
	address string
	seenAt  time.Time
}

// noteExpiry remembers the certificate of a new connection if it ends soon. Any other certificate shows
// that the caller has renewed, so the caller is forgotten. s.mu must be held.
func (s *connectionSet) noteExpiry(c *connection) {
	name, expiry, now := callerName{revocableName(c), c.caller.Role}, c.peer.Expiry(), time.Now()
	switch _, isKnown := s.expiring[name]; {
	case now.Before(expiry.WarnAt):
		delete(s.expiring, name)
	case isKnown || len(s.expiring) < maxExpiringCallers:
		s.expiring[name] = callerExpiry{expiry, c.caller.Address, now}
	}
}

// expiringCallers returns the callers whose certificates end soon, those that end first at the front. It
// leaves out the nodes, which report their own certificates.
func (s *connectionSet) expiringCallers() (all []*tkcoordv1.ExpiringCaller) {
	now := time.Now()
	s.mu.Lock()
	maps.DeleteFunc(s.expiring, func(_ callerName, e callerExpiry) bool { return now.Sub(e.seenAt) > rememberCallerFor })
	earliest, open := maps.Clone(s.expiring), slices.Collect(maps.Keys(s.all))
	s.mu.Unlock()
	for _, c := range open {
		name, expiry := callerName{revocableName(c), c.caller.Role}, c.peer.Expiry()
		known, isKnown := earliest[name]
		isEarliest := !isKnown || expiry.At.Before(known.At)
		if isEarliest && now.After(expiry.WarnAt) {
			earliest[name] = callerExpiry{Expiry: expiry, address: c.caller.Address}
		}
	}
	for name, e := range earliest {
		if name.role != access.Node {
			all = append(all, &tkcoordv1.ExpiringCaller{
				Name: wire.ValidUTF8(name.name), Role: string(name.role), Address: e.address,
				ExpiresMs: e.At.UnixMilli(), WarnMs: e.WarnAt.UnixMilli(),
			})
		}
	}
	slices.SortFunc(all, func(a, b *tkcoordv1.ExpiringCaller) int {
		return cmp.Or(cmp.Compare(a.ExpiresMs, b.ExpiresMs), cmp.Compare(a.Name, b.Name))
	})
	return all[:min(len(all), maxExpiringCallers)]
}

// ExpiringCallers returns the connected callers whose certificates end soon, and those that were
// connected within the last day and have not shown a newer certificate since.
func (g *Guard) ExpiringCallers() []*tkcoordv1.ExpiringCaller {
	return g.connections.expiringCallers()
}
