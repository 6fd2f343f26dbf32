package real

import (
	"fmt"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

// An action's argument has the process in its lowest bits, above it a place in a
// list and the message that is lost, and above these whether a copy stays under
// way.
const (
	placeShift  = 3
	victimShift = 7
	keepShift   = 11
)

// A choice says what an action is about. process is below 8, place and victim are
// below 16.
type choice struct {
	process, place int
	// victim is the place, counted from 1, of the message that is lost to make
	// room for the one that the action sends; 0 if there is room. A victim beyond
	// the others is the new message itself.
	victim int
	keep   bool // a copy of the delivered message stays under way
}

// of returns the action of a kind that is about c.
func (c choice) of(kind uint8) model.Action {
	arg := uint32(c.process | c.place<<placeShift | c.victim<<victimShift)
	if c.keep {
		arg |= 1 << keepShift
	}
	return model.Act(kind, arg)
}

// by returns the action of a kind that is about a process alone.
func by(kind uint8, process int) model.Action { return choice{process: process}.of(kind) }

// sending appends the action once for each way to make room for the message that
// it sends, among inTransit ones of which there may be room; itself says that the
// new message may be the one that is lost.
func (c choice) sending(dst []model.Action, kind uint8, inTransit, room int, itself bool) []model.Action {
	if inTransit < room {
		return append(dst, c.of(kind))
	}
	victims := inTransit
	if itself {
		victims++
	}
	for c.victim = 1; c.victim <= victims; c.victim++ {
		dst = append(dst, c.of(kind))
	}
	return dst
}

// chosen returns what an action is about.
func chosen(a model.Action) choice {
	arg := int(a.Arg())
	return choice{
		process: arg & (1<<placeShift - 1),
		place:   arg >> placeShift & (1<<(victimShift-placeShift) - 1),
		victim:  arg >> victimShift & (1<<(keepShift-victimShift) - 1),
		keep:    arg>>keepShift != 0,
	}
}

// fate says in a transcript what stays under way and what is lost.
func (c choice) fate() string {
	text := ""
	if c.keep {
		text = ", and again later"
	}
	if c.victim > 0 {
		text += fmt.Sprintf(", message %d is lost", c.victim)
	}
	return text
}
