package check

import (
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// How far the cluster clock may be from the time of day, in milliseconds. A clock that
// was accepted at the bootstrap is wrong by any amount.
const (
	mostOffAtFirst clock.Millis = 5_000
	// Each leader that dies costs the clock up to the time since its last entry, which is
	// made good only when leaders last for a while.
	mostOffLater clock.Millis = 60_000
)

// majorityClockSkewed reports whether somebody may have lied to a majority about the time of day by an
// entry, without the clock having started over since.
func (x *Case) majorityClockSkewed(s *Step) bool {
	life := x.Replayed.recoveriesBefore(s.Index)
	for _, f := range x.Faults {
		switch {
		case f.From > s.At:
		case strings.Contains(f.Nemesis, "recover-clock"): // it puts the clocks right itself
			if life == 0 || x.Replayed.Recoveries[life-1].At < f.From {
				return true
			}
		case strings.Contains(f.Nemesis, "clock-"):
			if life == 0 || x.Replayed.Recoveries[life-1].At < f.To {
				return true
			}
		}
	}
	return false
}

// timeOfDay compares the stamps of entries with the machine's wall clock, where no fault lies
// to a majority about it.
func timeOfDay(x *Case, p *problems) {
	var worst clock.Millis
	compared := 0
	for i := range x.Replayed.Steps {
		s := &x.Replayed.Steps[i]
		// The first leader may commit an empty entry before the one that starts the cluster clock.
		if beforeBootstrap := compared == 0 && s.Now == 0; beforeBootstrap || x.majorityClockSkewed(s) {
			continue
		}
		compared++
		off, most := s.Now+s.Jump-s.Wall, mostOffAtFirst
		if s.At >= x.Phases.Faults {
			most = mostOffLater
		}
		off = max(off, -off)
		worst = max(worst, off)
		if off > most {
			p.add(Problem{At: s.At, Index: s.Index}, "the cluster clock shows %v, and it is %v", date(s.Now+s.Jump), date(s.Wall))
		}
	}
	p.noteEvidence(compared)
	p.stat("stamps compared with the time of day", "%d", compared)
	p.stat("furthest off", "%d ms", worst)
}

func date(t clock.Millis) string { return time.UnixMilli(int64(t)).UTC().Format(time.RFC3339) }

// identityFaults are the prefixes of the nemeses that report violations.
var identityFaults = []string{"disk-", "duplicate-", "recover-", "member-"}

// identity reports what nemeses saw that must not be: whom the cluster lets in, and as
// whom, does not show in its log.
func identity(x *Case, p *problems) {
	for _, f := range x.Faults {
		if slices.ContainsFunc(identityFaults, func(prefix string) bool { return strings.Contains(f.Nemesis, prefix) }) {
			p.noteEvidence(1)
		}
		for _, b := range f.Violations {
			p.add(Problem{At: f.From}, "%s of %v: %s", f.Nemesis, f.Targets, b)
		}
	}
}
