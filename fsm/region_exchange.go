package fsm

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// regionIDPrefix begins the edge id of a region. That of an edge is printable.
const regionIDPrefix = "\x00"

// RegionEdgeID returns the edge id of a region's session, shares and pushes.
func RegionEdgeID(name string) string { return regionIDPrefix + name }

// RegionOf is the reverse of RegionEdgeID. ok is false for the id of an edge.
func RegionOf(edge string) (name string, ok bool) { return strings.CutPrefix(edge, regionIDPrefix) }

// RegionExchange is the Exchange of a region, whose name is EdgeID. It is refused with
// ErrRegion unless an operator has added the region. Its session does not end by silence.
type RegionExchange struct {
	Exchange
	ClusterID     string // of the region
	OwnGeneration uint64 // of the region
	RoundTrip     clock.Millis
	Acks          []region.MinimumAck
	Local         *LocalReport // nil if it has not changed since the last exchange that was answered
}

// ParentStatus is what a parent tells a region beside the answers to its asks.
type ParentStatus struct {
	Root           region.RootClock
	PolicyVersion  uint64 // version of the parent's policies
	Removed        bool
	Unreachable    bool                   // the parent is a region that is cut off
	MinimumUpdates []region.MinimumUpdate // that are not acknowledged
}

func (*RegionExchange) kind() Kind { return KindRegionExchange }

// Validate is like that of Exchange.
func (x *RegionExchange) Validate() error {
	if x.ClusterID == "" {
		return fieldError("cluster_id", "", "that of the region")
	}
	return cmp.Or(checkRegionName(x.EdgeID), x.Exchange.Validate(), validateByDecoding(x, (*reader).regionExchange))
}

func (x *RegionExchange) append(b []byte) []byte {
	b = appendNumbers(appendString(b, x.ClusterID), x.OwnGeneration, uint64(x.RoundTrip))
	b = appendBool(appendList(b, x.Acks, appendMinimumAck), x.Local != nil)
	if x.Local != nil {
		b = appendLocalReport(b, x.Local)
	}
	return x.Exchange.append(appendBool(b, len(x.ConcurrencyReports) > 0))
}

func (r *reader) regionExchange() *RegionExchange {
	x := &RegionExchange{
		ClusterID:     r.string(maxClusterID),
		OwnGeneration: r.uvarint(),
		RoundTrip:     r.millis(),
		Acks:          readList(r, MaxMinimumUpdates, (*reader).minimumAck),
	}
	if r.bool() {
		x.Local = new(r.localReport())
	}
	if r.bool() {
		x.Exchange = *r.exchangeWithReports()
	} else {
		x.Exchange = *r.decodeExchange()
	}
	r.failOn(checkRegionName(x.EdgeID))
	return x
}

// runExchange settles the asks and uses of a region like those of an edge.
func (e *regionEngine) runExchange(x *RegionExchange) Result {
	r, err := e.identifyRegion(x)
	if err != nil {
		return Result{Err: err}
	}
	status := &ParentStatus{Root: e.rootClock(), PolicyVersion: e.m.policyVersion, Removed: r.Removed, Unreachable: e.parent.Unreachable}
	if status.Removed || status.Unreachable {
		status.Root.Latest = 0
	}
	e.restrictExchange(x, status.Root.Latest != 0)
	x.EdgeID = RegionEdgeID(x.EdgeID)
	run := exchangeCommand.run
	if len(x.ConcurrencyReports) > 0 {
		run = exchangeWithReportsCommand.run
	}
	wanted := e.m.wantResults
	e.m.wantResults = true // followers count refusals, too
	var res Result
	err = run(e.m, &reader{buf: x.Exchange.append(nil), format: e.m.format}, &res)
	e.m.wantResults = wanted
	if err != nil {
		panic(fmt.Sprintf("fsm: the exchange of region %q was read before: %v", r.Name, err))
	}
	if res.Err != nil {
		return res
	}
	r.LastSeen, r.RoundTrip = e.m.now, x.RoundTrip
	r.Exchanges++
	for i := range res.Leases {
		r.Refused += uint64(min(res.Leases[i].RetryAfter, 1))
	}
	e.expirePolicyAlarm()
	if x.Local != nil && x.Seq >= r.localSeq {
		r.Local, r.localSeq = *x.Local, x.Seq
		e.raiseReplacedAlarm(r)
	}
	e.putRegion(r)
	req := &region.Request{Region: r.Name, Holder: res.Session, Removed: r.Removed, Acks: x.Acks}
	status.MinimumUpdates, res.ParentStatus = e.reconcileMinimums(req), status
	return res
}

// identifyRegion returns the region that sends an exchange.
func (e *regionEngine) identifyRegion(x *RegionExchange) (RegionState, error) {
	if x.ClusterID == e.m.clusterID || x.ClusterID == e.parent.Owner || x.ClusterID == e.parent.Root.ID {
		return RegionState{}, fmt.Errorf("%w: cluster %q would be a region of itself: take --parent away from it", ErrRegion, x.EdgeID)
	}
	if err := e.refuseDestroyed(x); err != nil {
		return RegionState{}, err
	}
	i, added := e.findRegion(x.EdgeID)
	if !added {
		return RegionState{}, e.refuseApplicant(x)
	}
	r := e.regions[i]
	switch {
	case r.ClusterID != "" && r.ClusterID != x.ClusterID:
		return r, fmt.Errorf("%w: region %q is cluster %s, not %s; if that one is gone for good, run at the parent: "+
			"tkcoord region remove %[2]s --destroyed, and then tkcoord region add %[2]s", ErrRegion, r.Name, r.ClusterID, x.ClusterID)
	case x.OwnGeneration < r.Generation:
		return r, fmt.Errorf("%w: region %q was recovered, and this node is of the cluster before: stop it", ErrRegion, r.Name)
	}
	if x.OwnGeneration > r.Generation { // a recovered region numbers its exchanges anew
		r.localSeq = 0
	}
	r.ClusterID, r.Generation = x.ClusterID, x.OwnGeneration
	return r, nil
}

// restrictExchange takes out of an exchange what a region may not ask for: policies that are not the
// root's and, unless it may lend, more credits and shares.
func (e *regionEngine) restrictExchange(x *RegionExchange, canGrant bool) {
	hidden := func(name string) bool { return e.parent.Owner != "" && !e.m.Inherits(name) }
	for i := range x.Leases {
		a := &x.Leases[i]
		if hidden(a.Policy) {
			a.Policy = ""
		}
		if !canGrant {
			a.Need, a.Want = 0, 0
		}
	}
	for i := range x.ConcurrencyReports {
		if u := &x.ConcurrencyReports[i]; hidden(u.Policy) || !canGrant && !u.Leave {
			u.Policy = ""
		}
	}
}

// rootClock returns what this cluster can tell its regions of the root's clock.
func (e *regionEngine) rootClock() region.RootClock {
	if e.parent.Owner == "" {
		return region.RootClock{
			ID: e.m.clusterID, RootStamp: e.m.now, Latest: e.m.now, SteppedAt: e.steppedAt,
			PolicyVersion: e.m.policyVersion, Rates: e.m.settings.Rates,
		}
	}
	c := e.parent.Root
	c.Latest, _ = e.parent.Latest(e.m.term, e.m.now)
	return c
}
