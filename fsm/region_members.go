package fsm

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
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
	LastSeen   clock.Millis // its last exchange, 0 for none
	RoundTrip  clock.Millis // as it reported then
	Exchanges  uint64       // a total
	Refused    uint64       // asks that were granted less than their need, a total
	Local      LocalReport  // its newest report
	localSeq   uint64       // Seq of the exchange that carried Local, so that a delayed exchange cannot replace Local
}

func checkRegionName(name string) error {
	if name == "" || len(name) > maxRegionName || strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-") != "" {
		return fieldError("region", abbreviate(name), "1 to %d lower-case letters, digits and hyphens", maxRegionName)
	}
	return nil
}

func (f *topology) findRegion(name string) (int, bool) {
	return slices.BinarySearchFunc(f.regions, name, func(r RegionState, name string) int { return cmp.Compare(r.Name, name) })
}

func (f *topology) putRegion(r RegionState) {
	i, known := f.findRegion(r.Name)
	f.regions = slices.Clone(f.regions)
	if known {
		f.regions[i] = r
	} else {
		f.regions = slices.Insert(f.regions, i, r)
	}
}

// Regions returns the regions of this cluster, by name. The caller must not change them.
func (s *state) Regions() []RegionState { return s.regions.regions }

// ChangeRegion is an operator's command. It adds, removes or destroys a region, or makes this region
// leave its parent.
type ChangeRegion struct {
	Action    RegionChange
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
	if err := checkRegionName(c.Name); err != nil && c.Action != LeaveParent {
		return err
	}
	return validateByDecoding(c, (*reader).changeRegion)
}

func (c ChangeRegion) append(b []byte) []byte {
	return appendString(appendString(append(b, byte(c.Action)), c.Name), c.Authority)
}

func (r *reader) changeRegion() ChangeRegion {
	return ChangeRegion{RegionChange(r.count(uint64(ClearRegionAlarm))), r.string(maxRegionName), r.string(maxAuthority)}
}

// livenessTimeout is longer than a running region is silent.
const livenessTimeout clock.Millis = 10_000

func (e *regionEngine) changeRegion(c ChangeRegion) Result {
	switch c.Action {
	case AddRegion:
		return e.addRegion(c.Name, c.Authority)
	case LeaveParent:
		return e.leaveParent()
	case ClearRegionAlarm:
		return e.clearRegionAlarm(c.Name)
	default:
		return e.removeRegion(c.Name, c.Action == DestroyRegion)
	}
}

func (e *regionEngine) addRegion(name, authority string) Result {
	r := RegionState{Name: name}
	if i, known := e.findRegion(name); known {
		r = e.regions[i]
	} else if len(e.regions) >= MaxRegions {
		return Result{Err: fmt.Errorf("region: there are %d regions, the maximum: %w", MaxRegions, ErrExhausted)}
	}
	r.Removed, r.Authority = false, cmp.Or(authority, r.Authority)
	if r.ClusterID == "" { // otherwise the name is taken, and no other cluster can join under it
		former := e.readmitRegion(name)
		r.Authority = cmp.Or(r.Authority, former)
	}
	e.putRegion(r)
	return Result{}
}

func (e *regionEngine) removeRegion(name string, destroyed bool) Result {
	i, known := e.findRegion(name)
	if !known {
		return Result{Err: fmt.Errorf("%w: this cluster has no region %q; tkcoord regions shows those that it has", ErrRegion, name)}
	}
	r := e.regions[i]
	if !destroyed {
		r.Removed = true
		e.putRegion(r)
		return Result{}
	}
	if r.LastSeen != 0 && e.m.now-r.LastSeen < livenessTimeout {
		return Result{Err: e.stillRunningError(&r)}
	}
	e.regions = slices.Delete(slices.Clone(e.regions), i, i+1)
	e.m.sessions.end(RegionEdgeID(name))
	e.revokeMinimums(name)
	e.rememberDestroyed(r)
	return Result{}
}

// stillRunningError returns the error for a command that requires the nodes of a region to be stopped.
func (e *regionEngine) stillRunningError(r *RegionState) error {
	return fmt.Errorf("%w: region %q asked %d ms ago, so it still runs: stop its nodes, and try again %d s later",
		ErrRegion, r.Name, e.m.now-r.LastSeen, livenessTimeout/1000)
}

func appendRegion(b []byte, r *RegionState) []byte {
	b = appendString(appendString(appendString(b, r.Name), r.ClusterID), r.Authority)
	b = appendNumbers(b, r.Generation, r.Exchanges, r.Refused)
	b = appendBool(appendNumbers(b, r.LastSeen, r.RoundTrip), r.Removed)
	return appendNumbers(appendLocalReport(b, &r.Local), r.localSeq)
}

func (r *reader) region() RegionState {
	return RegionState{
		Name: r.string(maxRegionName), ClusterID: r.string(maxClusterID), Authority: r.string(maxAuthority),
		Generation: r.uvarint(), Exchanges: r.uvarint(), Refused: r.uvarint(), LastSeen: r.millis(), RoundTrip: r.millis(), Removed: r.bool(),
		Local: r.localReport(), localSeq: r.uvarint(),
	}
}
