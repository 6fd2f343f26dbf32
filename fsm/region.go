package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/policy"
)

// Bounds of the regions of one parent.
const (
	MaxRegions    = 64
	maxRegionName = 63
	maxAuthority  = 16 << 10 // bytes
)

// A RegionState is what a parent knows of one of its regions.
type RegionState struct {
	Name string
	// ClusterID and Generation are those of the cluster that has this name; "" and 0 until it has
	// asked. Two clusters with one name would both spend its reserve.
	ClusterID  string
	Generation uint64
	Removed    bool
	Authority  string       // PEM of certificates that are trusted for this region alone, or ""
	Seen       clock.Millis // its last exchange, 0 for none
	RoundTrip  clock.Millis // as it reported then
	Exchanges  uint64       // a total
	Refused    uint64       // asks that were granted less than their need, a total
	Local      LocalReport  // its newest report
	localSeq   uint64       // Seq of the exchange that carried Local, so that a delayed exchange cannot replace Local
}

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

func checkRegionName(name string) error {
	if name == "" || len(name) > maxRegionName || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" {
		return fieldError("region", shown(name), "1 to %d lower-case letters, digits and hyphens", maxRegionName)
	}
	return nil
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

func (f *family) findRegion(name string) (int, bool) {
	return slices.BinarySearchFunc(f.regions, name, func(r RegionState, name string) int { return cmp.Compare(r.Name, name) })
}

func (f *family) putRegion(r RegionState) {
	i, known := f.findRegion(r.Name)
	if f.regions = slices.Clone(f.regions); known {
		f.regions[i] = r
	} else {
		f.regions = slices.Insert(f.regions, i, r)
	}
}

// Regions returns the regions of this cluster, by name. The caller must not change them.
func (f *family) Regions() []RegionState { return f.regions }

// ChangeRegion is an operator's command. It adds, removes or destroys a region, or makes this region
// leave its parent.
type ChangeRegion struct {
	Do        RegionChange
	Name      string // of a region; not for LeaveParent
	Authority string // for AddRegion, see RegionState; "" keeps what the region has
}

// A RegionChange is what a ChangeRegion does.
type RegionChange uint8

const (
	// AddRegion lets the cluster of this name join as a region. It also takes back a region that was
	// removed, or that was declared destroyed and has returned since.
	AddRegion RegionChange = iota
	// RemoveRegion grants a region nothing more. What it holds stays counted until the windows
	// end, and its reserves until it has heard of this.
	RemoveRegion
	// DestroyRegion forgets a region. Its reserves are free from their next windows on, so none of
	// its nodes may ever run again. If one does, it is refused and AlarmReturned is raised.
	DestroyRegion
	// LeaveParent makes this region forget its parent and the root's policies.
	LeaveParent
	// ClearRegionAlarm ends AlarmReturned for a destroyed region whose nodes have been stopped.
	ClearRegionAlarm
)

func (ChangeRegion) kind() Kind { return KindChangeRegion }

// Validate reports the first field that is out of range.
func (c ChangeRegion) Validate() error {
	if err := checkRegionName(c.Name); err != nil && c.Do != LeaveParent {
		return err
	}
	return decodes(c, (*reader).changeRegion)
}

func (c ChangeRegion) append(b []byte) []byte {
	return appendString(appendString(append(b, byte(c.Do)), c.Name), c.Authority)
}

func (r *reader) changeRegion() ChangeRegion {
	return ChangeRegion{RegionChange(r.count(uint64(ClearRegionAlarm))), r.string(maxRegionName), r.string(maxAuthority)}
}

// stillAlive is longer than a running region is silent.
const stillAlive clock.Millis = 10_000

func (m *Machine) changeRegion(c ChangeRegion) Result {
	switch c.Do {
	case AddRegion:
		return m.addRegion(c.Name, c.Authority)
	case LeaveParent:
		return m.leaveParent()
	case ClearRegionAlarm:
		return m.clearRegionAlarm(c.Name)
	default:
		return m.removeRegion(c.Name, c.Do == DestroyRegion)
	}
}

func (m *Machine) addRegion(name, authority string) Result {
	r := RegionState{Name: name}
	if i, known := m.findRegion(name); known {
		r = m.regions[i]
	} else if len(m.regions) >= MaxRegions {
		return Result{Err: fmt.Errorf("region: there are %d regions, the maximum: %w", MaxRegions, ErrExhausted)}
	}
	r.Removed, r.Authority = false, cmp.Or(authority, r.Authority)
	if r.ClusterID == "" { // otherwise the name is taken, and no other cluster can join under it
		former := m.readmit(name)
		r.Authority = cmp.Or(r.Authority, former)
	}
	m.putRegion(r)
	return Result{}
}

func (m *Machine) removeRegion(name string, destroyed bool) Result {
	i, known := m.findRegion(name)
	if !known {
		return Result{Err: fmt.Errorf("%w: this cluster has no region %q; tkcoord regions shows those that it has", ErrRegion, name)}
	}
	r := m.regions[i]
	if !destroyed {
		r.Removed = true
		m.putRegion(r)
		return Result{}
	}
	if r.Seen != 0 && m.now-r.Seen < stillAlive {
		return Result{Err: m.stillRunning(&r)}
	}
	m.regions = slices.Delete(slices.Clone(m.regions), i, i+1)
	m.sessions.end(RegionEdge(name))
	m.revokeMinimums(name)
	m.rememberDestroyed(r)
	return Result{}
}

// stillRunning returns the error for a command that requires the nodes of a region to be stopped.
func (m *Machine) stillRunning(r *RegionState) error {
	return fmt.Errorf("%w: region %q asked %d ms ago, so it still runs: stop its nodes, and try again %d s later",
		ErrRegion, r.Name, m.now-r.Seen, stillAlive/1000)
}

func appendRegion(b []byte, r *RegionState) []byte {
	b = appendString(appendString(appendString(b, r.Name), r.ClusterID), r.Authority)
	b = appendNumbers(b, r.Generation, r.Exchanges, r.Refused)
	b = appendBool(appendNumbers(b, r.Seen, r.RoundTrip), r.Removed)
	return appendNumbers(appendLocalReport(b, &r.Local), r.localSeq)
}

func (r *reader) region() RegionState {
	return RegionState{
		Name: r.string(maxRegionName), ClusterID: r.string(maxClusterID), Authority: r.string(maxAuthority),
		Generation: r.uvarint(), Exchanges: r.uvarint(), Refused: r.uvarint(), Seen: r.millis(), RoundTrip: r.millis(), Removed: r.bool(),
		Local: r.localReport(), localSeq: r.uvarint(),
	}
}

func (r *reader) policyName() string { return r.string(policy.MaxNameLen) }
