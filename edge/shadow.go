package edge

import (
	"errors"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// The cluster marks its own decisions under a policy in shadow mode as Unenforced, and the edge caches the
// would-be denials among them like any denial. For the requests that the edge refuses by itself, the cluster
// sends it the list of such policies. Either way, recordDenial turns the denial into an admission.

// A shadowList is an immutable set of the policies that are in shadow mode.
type shadowList struct {
	// version is the version of the policies that the list describes.
	version  uint64
	policies map[string]bool
}

// applyShadowPolicies replaces the edge's list, unless m is nil or comes from a node that lags behind. e.mu
// must be held.
func (e *Edge) applyShadowPolicies(m *tkcoordv1.ShadowPolicies) {
	if m == nil || m.PolicyVersion < e.shadowVersion() {
		return
	}
	list := &shadowList{version: m.PolicyVersion, policies: make(map[string]bool, len(m.Names))}
	for _, name := range m.Names {
		list.policies[name] = true
	}
	e.inShadow.Store(list)
}

// shadowVersion returns ExchangeRequest.ShadowVersion.
func (e *Edge) shadowVersion() uint64 {
	if list := e.inShadow.Load(); list != nil {
		return list.version
	}
	return 0
}

// outdateShadowList makes the edge accept the next list whatever its version, which a recovery may have set
// back. e.mu must be held.
func (e *Edge) outdateShadowList() {
	if list := e.inShadow.Load(); list != nil {
		e.inShadow.Store(&shadowList{policies: list.policies})
	}
}

// isInShadow reports whether the named policy is in shadow mode, as far as the edge knows.
func (e *Edge) isInShadow(policy string) bool {
	list := e.inShadow.Load()
	return list != nil && list.policies[policy]
}

func (l *Limiter) isInShadow() bool { return l.edge.isInShadow(l.policy) }

// shadowCovers reports whether the named policy is in shadow mode, and therefore admits a request that has
// failed with err. A request that is wrong in itself stays an error.
func (e *Edge) shadowCovers(policy string, err error) bool {
	for _, wrong := range [...]error{ErrInvalid, ErrUnknownPolicy, ErrUnknownPlan, ErrUnsupported} {
		if errors.Is(err, wrong) {
			return false
		}
	}
	return e.isInShadow(policy)
}

// recordDenial counts the denial d, and returns it. The result admits the request if d is Unenforced or if
// Config.Shadow is set.
func (l *Limiter) recordDenial(d Decision) Decision {
	d.Shadow = d.Unenforced || l.edge.cfg.Shadow
	d.Allowed = d.Shadow
	l.denied.Add(1)
	if d.Shadow {
		l.shadowed.Add(1)
	}
	return d
}

// refuse is like recordDenial for a denial that the edge has made without the cluster. It adds the denial to the
// key's traffic.
func (k *Key) refuse(d Decision) Decision {
	k.countDenial(d.Reason, d.Unenforced)
	return k.limiter.recordDenial(d)
}

// wouldDeny reports whether the limit that d describes has denied the request, or would have if it were
// enforced.
func (d *Decision) wouldDeny() bool { return !d.Allowed || (d.Shadow && d.Unenforced) }
