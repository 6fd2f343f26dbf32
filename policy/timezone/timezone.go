// Package timezone compiles the rules of a named time zone into an escrow.Zone.
//
// The rules come from the machine's time zone database, or else from the copy that is embedded in the
// binary. They differ between machines, so the state machine must never call this package.
package timezone

import (
	"fmt"
	"regexp"
	"sync"
	"time"
	_ "time/tzdata" // A container image may have no time zone database.

	"github.com/tkcoord/tkcoord/escrow"
)

// A compiled zone has the transitions from the start of firstYear to the start of endYear. The range does
// not depend on the present date, so an unchanged policy file always yields the same policy.
const (
	firstYear = 2000
	endYear   = 2100
)

// validName matches the names of the IANA database. It excludes other files in a machine's zoneinfo
// directory, such as localtime and the trees posix and right.
var validName = regexp.MustCompile(`^[A-Z][\w+-]{0,19}(/[A-Z][\w+-]{0,19}){0,2}$`)

// compiled caches the zones by name, because a file may name one zone in thousands of policies. It holds
// only names that exist, which bounds its size.
var compiled sync.Map

// Compile returns the zone with the given IANA name, such as Europe/Paris. It fails if there is no such
// zone. It is safe for concurrent use.
func Compile(name string) (escrow.Zone, error) {
	cached, _ := compiled.Load(name)
	if z, ok := cached.(escrow.Zone); ok {
		return z, nil
	}
	unknown := fmt.Errorf("unknown time zone %.80q: want a name from the IANA database, such as Europe/Paris or UTC", name)
	if !validName.MatchString(name) || name == "Local" {
		return "", unknown
	}
	location, err := time.LoadLocation(name)
	if err != nil {
		return "", unknown
	}
	t := time.Date(firstYear, 1, 1, 0, 0, 0, 0, time.UTC).In(location)
	initial := offsetMinutes(t)
	var transitions []escrow.Transition
	for offset := initial; t.UTC().Year() < endYear; {
		if o := offsetMinutes(t); o != offset {
			offset, transitions = o, append(transitions, escrow.Transition{At: escrow.Millis(t.UnixMilli()), OffsetMinutes: o})
		}
		_, end := t.ZoneBounds()
		if end.IsZero() {
			break
		}
		if !end.After(t) { // ZoneBounds reports such an end on the last day of a leap year.
			end = t.Add(time.Hour)
		}
		t = end
	}
	z := escrow.NewZone(name, initial, transitions)
	if err := z.Validate(); err != nil {
		return "", err
	}
	compiled.Store(name, z)
	return z, nil
}

func offsetMinutes(t time.Time) int32 {
	_, seconds := t.Zone()
	return int32(seconds / 60)
}
