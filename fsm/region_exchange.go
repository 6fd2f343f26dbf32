package fsm

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// regionMark begins the edge id of a region. That of an edge is printable.
const regionMark = "\x00"

// RegionEdge returns the edge id of a region's session, shares and pushes.
func RegionEdge(name string) string { return regionMark + name }

// RegionOf is the reverse of RegionEdge. ok is false for the id of an edge.
func RegionOf(edge string) (name string, ok bool) { return strings.CutPrefix(edge, regionMark) }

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

// News is what a parent tells a region beside the answers to its asks.
type News struct {
	Root      region.RootClock
	Policies  uint64 // version of the parent's policies
	Removed   bool
	Away      bool                   // the parent is a region that is cut off
	Handovers []region.MinimumUpdate // that are not acknowledged
}

func (*RegionExchange) kind() Kind { return KindRegionExchange }

// Validate is like that of Exchange.
func (x *RegionExchange) Validate() error {
	if x.ClusterID == "" {
		return fieldError("cluster_id", "", "that of the region")
	}
	return cmp.Or(checkRegionName(x.EdgeID), x.Exchange.Validate(), decodes(x, (*reader).regionExchange))
}

func (x *RegionExchange) append(b []byte) []byte {
	b = appendNumbers(appendString(b, x.ClusterID), x.OwnGeneration, uint64(x.RoundTrip))
	b = appendBool(appendList(b, x.Acks, appendAck), x.Local != nil)
	if x.Local != nil {
		b = appendLocalReport(b, x.Local)
	}
	return x.Exchange.append(appendBool(b, len(x.Uses) > 0))
}

func (r *reader) regionExchange() *RegionExchange {
	x := &RegionExchange{ClusterID: r.string(maxClusterID), OwnGeneration: r.uvarint(), RoundTrip: r.millis(), Acks: readList(r, MaxHandovers, (*reader).ack)}
	if r.bool() {
		x.Local = new(r.localReport())
	}
	if r.bool() {
		x.Exchange = *r.exchangeWithUses()
	} else {
		x.Exchange = *r.wholeExchange()
	}
	r.accept(checkRegionName(x.EdgeID))
	return x
}

// regionExchange settles the asks and uses of a region like those of an edge.
func (m *Machine) regionExchange(x *RegionExchange) Result {
	r, err := m.recognise(x)
	if err != nil {
		return Result{Err: err}
	}
	news := &News{Root: m.rootClock(), Policies: m.version, Removed: r.Removed, Away: m.parent.Unreachable}
	if news.Removed || news.Away {
		news.Root.Latest = 0
	}
	m.confine(x, news.Root.Latest != 0)
	x.EdgeID = RegionEdge(x.EdgeID)
	run := exchangeCommand.run
	if len(x.Uses) > 0 {
		run = usesCommand.run
	}
	wanted := m.wanted
	m.wanted = true // followers count refusals, too
	var res Result
	err = run(m, &reader{buf: x.Exchange.append(nil), format: m.format}, &res)
	if m.wanted = wanted; err != nil {
		panic(fmt.Sprintf("fsm: the exchange of region %q was read before: %v", r.Name, err))
	}
	if res.Err != nil {
		return res
	}
	r.Seen, r.RoundTrip = m.now, x.RoundTrip
	r.Exchanges++
	for i := range res.Answers {
		r.Refused += uint64(min(res.Answers[i].Retry, 1))
	}
	m.endPolicyAlarm()
	if x.Local != nil && x.Seq >= r.localSeq {
		r.Local, r.localSeq = *x.Local, x.Seq
		m.raiseReplacedAlarm(r)
	}
	m.putRegion(r)
	req := &region.Request{Region: r.Name, Holder: res.Session, Removed: r.Removed, Acks: x.Acks}
	news.Handovers, res.News = m.reconcileMinimums(req), news
	return res
}

// recognise returns the region that sends an exchange.
func (m *Machine) recognise(x *RegionExchange) (RegionState, error) {
	if x.ClusterID == m.clusterID || x.ClusterID == m.parent.Owner || x.ClusterID == m.parent.Root.ID {
		return RegionState{}, fmt.Errorf("%w: cluster %q would be a region of itself: take --parent away from it", ErrRegion, x.EdgeID)
	}
	if err := m.refuseDestroyed(x); err != nil {
		return RegionState{}, err
	}
	i, added := m.findRegion(x.EdgeID)
	if !added {
		return RegionState{}, m.refuseApplicant(x)
	}
	r := m.regions[i]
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

// confine takes out of an exchange what a region may not ask for: policies that are not the
// root's and, unless it may lend, more credits and shares.
func (m *Machine) confine(x *RegionExchange, lends bool) {
	hidden := func(name string) bool { return m.parent.Owner != "" && !m.Inherits(name) }
	for i := range x.Asks {
		a := &x.Asks[i]
		if hidden(a.Policy) {
			a.Policy = ""
		}
		if !lends {
			a.Need, a.Want = 0, 0
		}
	}
	for i := range x.Uses {
		if u := &x.Uses[i]; hidden(u.Policy) || !lends && !u.Leave {
			u.Policy = ""
		}
	}
}

// rootClock returns what this cluster can tell its regions of the root's clock.
func (m *Machine) rootClock() region.RootClock {
	if m.parent.Owner == "" {
		return region.RootClock{
			ID: m.clusterID, RootStamp: m.now, Latest: m.now, SteppedAt: m.stepped, PolicyVersion: m.version, Rates: m.settings.Rates,
		}
	}
	c := m.parent.Root
	c.Latest, _ = m.parent.Latest(m.term, m.now)
	return c
}
