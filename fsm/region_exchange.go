package fsm

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// regionIDPrefix begins the edge id under which a parent tracks a region. The ids of real edges are
// printable, so they cannot collide with those of regions.
const regionIDPrefix = "\x00"

// RegionEdgeID returns the edge id under which a parent stores the session and the shares of the
// named region, and to which it addresses the region's share pushes.
func RegionEdgeID(name string) string { return regionIDPrefix + name }

// RegionOf returns the region name in an id made by RegionEdgeID. ok is false if the id belongs to
// an ordinary edge.
func RegionOf(edge string) (name string, ok bool) { return strings.CutPrefix(edge, regionIDPrefix) }

// RegionExchange is the command for an Exchange that a region sends to its parent. EdgeID is the
// name of the region. The command fails with ErrRegion unless an operator has added the region.
// Unlike the session of an edge, the session of a region does not expire when the region is silent.
type RegionExchange struct {
	Exchange
	// ClusterID is the cluster id of the region.
	ClusterID string
	// OwnGeneration is the region's own generation, which increases with each recovery of the
	// region. Exchange.Generation is the parent's generation, as far as the region knows it.
	OwnGeneration uint64
	// AcceptedBy is the generation of the parent that last accepted this generation of the region, or 0.
	AcceptedBy uint64
	// Draining is true if the region's log says that the region is being drained.
	Draining bool
	// RoundTrip is the region's average round-trip time to the parent in ms, for status output.
	RoundTrip clock.Millis
	// Local lists the region's local policies. It is nil if the list has not changed since the last
	// exchange to which the parent replied.
	Local *LocalReport
	// Homes concerns the keys of which the region is, or wants to be, the home. Only the root reads it.
	Homes HomeRequest
	// FallbackUse is the latest span of the root's clock in which the region, or one below it, may have admitted requests under a
	// fallback. It is zero if there is none.
	FallbackUse escrow.Window
}

// ParentStatus is the part of a parent's reply to a region that is not a response to a lease
// request or a concurrency report.
type ParentStatus struct {
	// Root describes the root's clock. Root.Latest is 0 if the parent grants nothing at present.
	Root region.RootClock
	// PolicyVersion is the version of the parent's policies.
	PolicyVersion uint64
	// Removed is true if an operator has removed the region at the parent.
	Removed bool
	// Draining is true if an operator is draining the region.
	Draining bool
	// Unreachable is true if the parent is itself a region and gets no grants from its own parent:
	// it or one of its ancestors has lost contact with the next cluster up, or was removed there.
	Unreachable bool
	// Overtaken is true if a later exchange of the region was executed first. This one has then granted
	// nothing and answered no recall. A ParentReply does not encode the field.
	Overtaken bool
	// UnreportedDivisor is the value for the region's region.ParentState.UnreportedDivisor.
	UnreportedDivisor uint32
	// Homes is the response to RegionExchange.Homes.
	Homes HomeReply
}

func (*RegionExchange) kind() Kind { return KindRegionExchange }

// Validate returns an error if a field is out of range, including the fields of the Exchange.
func (x *RegionExchange) Validate() error {
	if x.ClusterID == "" {
		return fieldError("cluster_id", "", "the id of the region's cluster")
	}
	return cmp.Or(checkRegionName(x.EdgeID), x.Exchange.Validate(), validateByDecoding(x, (*reader).regionExchange))
}

// These are the optional fields of a RegionExchange.
const (
	tagRegionExchangeLocal fieldTag = iota + 1
	tagRegionExchangeHomes
	tagRegionExchangeFallbackStart
	tagRegionExchangeFallbackEnd
)

func (x *RegionExchange) append(b []byte) []byte {
	b = appendEndOfFields(x.Exchange.append(b))
	b = appendNumbers(appendString(b, x.ClusterID), x.OwnGeneration, uint64(x.RoundTrip), x.AcceptedBy)
	b = appendBool(b, x.Draining)
	b = appendFlagField(b, tagRegionExchangeLocal, x.Local != nil)
	if x.Local != nil {
		b = appendLocalReport(b, x.Local)
	}
	b = append(appendFlagField(b, tagRegionExchangeHomes, !x.Homes.IsEmpty()), x.Homes.Encode()...)
	b = appendNumberField(b, tagRegionExchangeFallbackStart, x.FallbackUse.Start)
	return appendNumberField(b, tagRegionExchangeFallbackEnd, x.FallbackUse.End)
}

func (r *reader) regionExchange() *RegionExchange {
	exchange := r.decodeExchange()
	r.endOfFields()
	x := &RegionExchange{
		Exchange:      *exchange,
		ClusterID:     r.string(maxClusterID),
		OwnGeneration: r.uvarint(),
		RoundTrip:     r.millis(),
		AcceptedBy:    r.uvarint(),
		Draining:      r.bool(),
	}
	if r.hasField(tagRegionExchangeLocal) {
		x.Local = new(r.localReport())
	}
	if r.hasField(tagRegionExchangeHomes) {
		x.Homes = r.homeRequest()
	}
	x.FallbackUse.Start = clock.Millis(r.numberField(tagRegionExchangeFallbackStart, uint64(clock.MaxInstant)))
	x.FallbackUse.End = clock.Millis(r.numberField(tagRegionExchangeFallbackEnd, uint64(clock.MaxInstant)))
	r.failOn(checkRegionName(x.EdgeID))
	return x
}

// runExchange executes a RegionExchange at the parent. It identifies the region, runs the lease
// requests and concurrency reports like those of an edge, and adds a ParentStatus to the result.
func (e *regionEngine) runExchange(x *RegionExchange) Result {
	r, err := e.identifyRegion(x)
	if err != nil {
		return Result{Err: err}
	}
	status := &ParentStatus{Root: e.rootClock(), PolicyVersion: e.m.policyVersion, Removed: r.Removed, Unreachable: e.parent.Unreachable}
	status.Draining = r.Drain != NotDraining
	if status.Removed || status.Unreachable {
		status.Root.Latest = 0
	}
	e.restrictExchange(x, &r.Access, status.Root.Latest != 0)
	x.EdgeID = RegionEdgeID(x.EdgeID)
	wanted := e.m.wantResults
	// RegionState.Refused is replicated state and is computed from the responses, so followers must
	// build the responses too.
	e.m.wantResults = true
	var res Result
	err = runExchange(e.m, &reader{buf: x.Exchange.append(nil), format: e.m.format}, &res)
	e.m.wantResults = wanted
	if err != nil {
		panic(fmt.Sprintf("fsm: the exchange of region %q failed to decode a second time: %v", r.Name, err))
	}
	if res.Err != nil {
		return res
	}
	session, _ := e.m.sessions.lookUp(x.EdgeID)
	status.Overtaken, status.UnreportedDivisor = session.seq > x.Seq, e.m.sessions.unreportedDivisor(e.parent.UnreportedDivisor)
	e.m.noteSilence(&r)
	e.m.noteReportedFallbackUse(x.FallbackUse)
	r.LastSeen, r.RoundTrip = e.m.now, x.RoundTrip
	r.Exchanges++
	if status.Draining {
		r.Drain = DrainRequested
		if x.Draining {
			r.Drain = DrainAcknowledged
		}
	}
	for i := range res.Leases {
		r.Refused += uint64(min(res.Leases[i].RetryAfter, 1))
	}
	e.expirePolicyAlarm()
	if x.Local != nil && x.Seq >= r.localSeq {
		r.Local, r.localSeq = *x.Local, x.Seq
		e.raiseReplacedAlarm(r)
	}
	e.putRegion(r)
	res.ParentStatus = status
	return res
}

// identifyRegion returns the state of the region that sent x, updated with the sender's cluster id
// and generation. It returns an error that wraps ErrRegion if it refuses the sender, for example
// because the sender was never added, was declared destroyed, or is not the cluster that has joined
// under that name. Most refusals are also recorded in the topology.
func (e *regionEngine) identifyRegion(x *RegionExchange) (RegionState, error) {
	isAncestor := x.ClusterID == e.parent.Owner || x.ClusterID == e.parent.Root.ID
	if x.ClusterID == e.m.clusterID || isAncestor {
		return RegionState{}, fmt.Errorf("%w: cluster %q would be a region of itself: remove its --parent flag", ErrRegion, x.EdgeID)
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
	case r.ClusterID == "":
		r.ClusterID, r.Generation = x.ClusterID, x.OwnGeneration
	case r.ClusterID != x.ClusterID:
		return r, fmt.Errorf("%w: region %q is cluster %s, not %s. A drill does not affect it. If it is permanently lost, run at the "+
			"parent: tkcoord region remove %[2]s --destroyed, and then tkcoord region add %[2]s",
			ErrRegion, r.Name, r.ClusterID, x.ClusterID)
	case e.wasAcceptedBeforeRecovery(&r, x):
		r.switchGeneration(x.OwnGeneration)
	case x.OwnGeneration != r.Generation:
		return r, e.refuseClaim(r, x.OwnGeneration)
	}
	return r, nil
}

// restrictExchange removes from x what a region may not request. It blanks the names of policies that
// the region may not use, or that are not the root's, so that they count as unknown.
// If canGrant is false, it also removes all requests for more credits and for shares.
func (e *regionEngine) restrictExchange(x *RegionExchange, access *RegionAccess, canGrant bool) {
	hidden := func(name string) bool {
		isLocal := e.hasParent() && !e.m.Inherits(name)
		return isLocal || !access.mayUse(e.m.lookUpPolicy([]byte(name)))
	}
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
		u := &x.ConcurrencyReports[i]
		if isRefused := !canGrant && !u.Leave; isRefused || hidden(u.Policy) {
			u.Policy = ""
		}
	}
}

// rootClock returns the description of the root's clock that this cluster sends to its regions. The
// root reads its own clock. A region passes on its clock sample with an updated upper bound
// (Latest), which is 0 if the region has no valid sample from the current Raft term.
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
