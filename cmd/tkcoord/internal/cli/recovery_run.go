package cli

import (
	"fmt"
	"os"
	"os/user"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/transport"
)

// A recoveryRun holds the flags and the computed result of starting a new generation of a cluster
// from an old state. tkcoord operator recover and tkcoord snapshot restore share it.
type recoveryRun struct {
	data       string
	force, yes bool
	choice     recoveryChoice
	// acceptsClock is true if wall may be more than transport.MaxDowntime after clockBefore.
	acceptsClock bool
	// clockBefore is the cluster clock before the recovery. wall is this machine's wall clock.
	clockBefore, wall clock.Millis
	generation        uint64
	// latestGeneration is the highest one that the cluster is known to have had, if that exceeds the generation of the old state.
	latestGeneration uint64
	// drill is true if the restored cluster gets a new cluster ID.
	drill bool
	// holds are those of a recovery that chooses safety, longest first.
	holds []expectedHold
	// machine is the recovered state.
	machine *fsm.Machine
}

func (r *recoveryRun) register(f *pflag.FlagSet) {
	f.StringVar(&r.data, "data", "tkcoord-data", "data `directory` of the node, the same as for tkcoord serve")
	f.Var(&r.choice, "choose", "`priority`: safety holds policies, service serves at once; required if a hold would exceed 10 minutes")
	f.BoolVar(&r.force, "force", false, "proceed even if the safety checks fail")
	f.BoolVar(&r.acceptsClock, "accept-clock", false, "confirm this machine's clock, if the state is more than seven days older")
	// Accept --data-dir for --data, so that an operator need not recall the exact name during an
	// outage.
	f.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if name == "data-dir" {
			name = "data"
		}
		return pflag.NormalizedName(name)
	})
}

// auditNote returns the audit note for the operation what on node. The caller is the user who is
// logged in on this machine.
func (r *recoveryRun) auditNote(what, node string) fsm.AuditNote {
	n := fsm.AuditNote{What: what, On: node, Wall: r.wall, Auth: "shell"}
	if u, err := user.Current(); err == nil {
		n.Who = u.Username
	}
	n.From, _ = os.Hostname() // on error, the record has no host name
	return n
}

// apply starts the new generation in m, in memory only, and stores the result in r. last is the
// index of the last log entry of the lost cluster. what and node go into the audit record.
func (r *recoveryRun) apply(m *fsm.Machine, last uint64, what, node string) error {
	r.wall, r.clockBefore = clock.Millis(time.Now().UnixMilli()), m.Now()
	r.generation = max(m.NextGeneration(r.wall), r.latestGeneration+1)
	if err := transport.ApplyRecovery(m, last, fsm.Recover{
		Generation: r.generation,
		To:         r.wall,
		AuditNote:  r.auditNote(what, node),
	}); err != nil {
		return err
	}
	_, all := m.Policies()
	r.machine, r.holds = m, previewHolds(m, all)
	return nil
}

// clockText formats the cluster clock before the recovery, with a warning if the recovery sets it
// back.
func (r *recoveryRun) clockText() string {
	text := formatMillis(int64(r.clockBefore))
	ahead := time.Duration(r.clockBefore-r.wall) * time.Millisecond
	if ahead > health.MaxClockLag {
		text += fmt.Sprintf(", which is %v ahead of this machine. It goes back to %s: is that the right time?",
			ahead.Round(time.Millisecond), formatMillis(int64(r.wall)))
	}
	return text
}

// checkClock returns an error if the recovery would move the cluster clock further ahead than a starting node does by itself. The
// recovery cannot keep the old clock instead, because its holds must cover the windows that the lost cluster has last used.
func (r *recoveryRun) checkClock() error {
	ahead := r.wall - r.clockBefore
	if ahead <= transport.MaxDowntime || r.acceptsClock || r.drill {
		return nil
	}
	return hint(fmt.Errorf("nothing was changed, because this machine's clock shows %s, which is %s after the recovered state",
		formatSeconds(int64(r.wall)), approximately(time.Duration(ahead)*time.Millisecond)),
		"a wrong clock would end quotas, plans and blocks for good: correct it or, if it is right, add --accept-clock")
}

// regionsText names the regions for which the holds wait or, in a region, the step that is needed at the
// parent. It returns "" if neither applies.
func (r *recoveryRun) regionsText() string {
	if r.drill {
		return ""
	}
	if r.machine.Position().IsRegion {
		return wrapText("", "This cluster is a region. Once it runs, give it the region's name at the parent: tkcoord region replace NAME")
	}
	var names []string
	for _, x := range r.machine.Regions() {
		if x.MayHoldLostKeys {
			names = append(names, x.Name)
		}
	}
	if len(names) == 0 {
		return ""
	}
	return wrapText("", "These regions may still decide delegated keys: "+strings.Join(names, ", ")+". The holds count from when the last "+
		"of them has reached this cluster, so they can last longer than shown. With service, a key can exceed its limit by half in every "+
		"window until its home has done so. If a region is lost too, run afterwards: tkcoord region remove NAME --destroyed")
}
