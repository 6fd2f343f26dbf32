// Package tree model-checks one budget in a tree of clusters: a root, one or two regions, and one
// edge at each cluster. Each cluster is a real fsm.Machine. The requests and responses between
// clusters pass through the real code of package federation, and each edge is an escrow.Lease.
// Time, the network, and the timing of requests are modelled.
//
// Two invariants are checked in every state. Limit: the credits of a window that have been spent or
// can still be spent add up to at most the limit. Window: no credit can be spent after the root has
// left the credit's window.
//
// An operator may change the key at the root. The limit of a window is then the highest that the key had in
// it, plus the window's top-ups and what resets have given back.
//
// In a world with Homes, the root may delegate the key to a region instead. homes.go has the actions of such a
// world, and central.go its invariants, which are those of G11.
//
// An edge receives its response immediately, which gives its lease the latest possible deadline.
// Package real covers delayed and lost messages between an edge and its cluster.
//
// This package is not a stable API.
package tree

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"unsafe"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// A World configures the size of the tree and the events that may happen in it.
type World struct {
	Regions     int  // 1 or 2
	Deep        bool // the second region is a region of the first
	Limit       int8 // credits of a window
	Window      int8 // its length in ticks
	MaxLeaseTTL int8 // lease, in ticks
	Plan        int8 // limit of the plan that the key has at first, or 0 for no plan
	Slow        bool // requests and responses of regions are late, lost, repeated and overtaken
	Homes       Homes
	Budget           // of the whole run
	Rule        Rule // that is broken

	machines machines
}

// A Budget bounds how often each kind of event may happen.
type Budget struct {
	Ticks, Requests int8
	Returns         int8 // of edges and regions
	// Elections and Steps are in regions. A new leader's clock goes on from the last entry.
	Elections, RootElections, Steps, RootSteps int8
	Corrections                                int8 // of the period
	Outages                                    int8 // a region considers its parent unreachable
	Restores, RootRestores                     int8 // from any earlier state
	KeyChanges                                 int8 // by an operator at the root, at most maxKeyChanges

	// The remaining events happen only in a world with Homes.

	Checks, Debits int8 // that are admitted
	Attempts       int8 // of the one request that has an idempotency key
	Leases         int8 // requests of edges for credits
	LimitChanges   int8 // of the policy
	Redefinitions  int8 // changes of the policy that forget its usage
	Adjustments    int8 // top-ups and resets
	Destructions   int8 // of regions
}

const (
	tick     clock.Millis = 10
	begin    clock.Millis = 600 // a multiple of all windows
	root                  = 0
	clusters              = 3
	windows               = 24 // with credits spent, at most
)

// Validate reports the first thing that makes no sense.
func (w *World) Validate() error {
	switch {
	case w.Regions < 1 || w.Regions >= clusters || w.Deep && w.Regions < 2:
		return errors.New("want 1 or 2 regions, and 2 if one is below the other")
	case !w.hasHomes() && (w.Limit < 1 || w.Limit > 5):
		return fmt.Errorf("limit %d: want 1 to 5", w.Limit)
	case w.Window < 1 || w.Window > 6 || w.MaxLeaseTTL < 1 || w.Ticks < 0 || w.Ticks > 20:
		return errors.New("want a window of 1 to 6 ticks, a maximum lease TTL of 1 or more, and at most 20 ticks")
	case w.Plan < 0 || w.Plan > w.Limit || w.KeyChanges < 0 || w.KeyChanges > maxKeyChanges:
		return fmt.Errorf("want a plan of at most the limit, and at most %d changes of the key", maxKeyChanges)
	case w.Rule != Intact && !slices.Contains(Rules(), w.Rule):
		return fmt.Errorf("rule %q: want one of %v", w.Rule, Rules())
	}
	return w.validateHomes()
}

func (w *World) parentOf(i int) int {
	if w.Deep {
		return i - 1
	}
	return root
}

// A State is the world at one instant.
type State struct {
	facts
	w *World
}

// facts have no pointers and no padding: their memory is their encoding.
type facts struct {
	Clusters   [clusters]cluster
	Spent      [windows]struct{ Start, Credits int32 }
	KeyChanges [maxKeyChanges]keyChange
	Left       Budget
	Recovered  int32   // in credits; see countRecovered
	Now        int32   // real time in ms
	Central    central // must be last; see Encode
}

type cluster struct {
	Machine, Backup ref
	Mail            [2]struct{ Request, Response ref } // the newest request, and the one before
	Clock           int32                              // of its leader
	Term            int16
	// Delegations counts the cluster's delegations. The log index rises only with it, so that more states are equal.
	Delegations int16
	Edge        edge
}

type edge struct {
	Start, End, Until       int32 // of its lease, in ms
	Granted, Returned, Used int8
	Incarnation             int8
	Session                 escrow.HolderID
}

// Kinds implements model.Model.
func (w *World) Kinds() (names []string) {
	for _, k := range w.kinds() {
		names = append(names, k.name)
	}
	return names
}

var names = [clusters]string{"root", "a", "b"}

// Label implements model.Model.
func (w *World) Label(a model.Action) string {
	return strings.ReplaceAll(w.kinds()[a.Kind()].text, "X", names[a.Arg()])
}

// New implements model.Model.
func (w *World) New() *State { return &State{w: w} }

// Init implements model.Model. The regions know the policy, and a window begins.
func (w *World) Init(emit func(*State)) {
	s := w.New()
	s.bootstrap()
	s.Left, s.Now = w.Budget, 0
	if w.hasHomes() {
		s.bootstrapHomes()
	}
	emit(s)
}

// Actions implements model.Model.
func (w *World) Actions(dst []model.Action, s *State) []model.Action {
	for n, k := range w.kinds() {
		for i := range w.Regions + 1 {
			if (k.costs == nil || *k.costs(&s.Left, i) > 0) && !s.Central.Homes[i].IsDestroyed && k.may(s, i) {
				dst = append(dst, model.Act(uint8(n), uint32(i)))
			}
		}
	}
	return dst
}

// Apply implements model.Model.
func (w *World) Apply(s *State, a model.Action) error {
	k, i := &w.kinds()[a.Kind()], int(a.Arg())
	if k.costs != nil {
		*k.costs(&s.Left, i)--
	}
	k.do(s, i)
	return nil
}

// Check implements model.Model.
func (w *World) Check(s *State) error {
	if w.hasHomes() {
		return s.checkHomes()
	}
	all := *s
	for i := range w.Regions + 1 {
		e := &all.Clusters[i].Edge
		if all.spend(e) == 0 {
			continue
		}
		if now := s.rootResponse(); int32(now.Window.Start) > e.Start && now.Left > 0 {
			return fmt.Errorf("Window: the edge of %s can spend in window %d, and the root is in %v", names[i], e.Start, now.Window)
		}
	}
	for _, x := range all.Spent {
		if highest, toppedUp, forgiven := s.allowance(x.Start); x.Credits > highest+toppedUp+forgiven {
			return fmt.Errorf("Limit: %d credits in window %d, the limit is %d", x.Credits, x.Start, highest+toppedUp+forgiven)
		}
	}
	return nil
}

// Encode implements model.Model.
func (w *World) Encode(dst []byte, s *State) []byte {
	if !w.hasHomes() {
		return append(dst, s.bytes()[:unsafe.Offsetof(s.facts.Central)]...)
	}
	return append(dst, s.bytes()...)
}

// Decode implements model.Model.
func (w *World) Decode(s *State, data []byte) error {
	if n := copy(s.bytes(), data); n != len(data) {
		return fmt.Errorf("a state has %d bytes, not %d", n, len(data))
	}
	return nil
}

func (f *facts) bytes() []byte { return unsafe.Slice((*byte)(unsafe.Pointer(f)), unsafe.Sizeof(*f)) }

func (s *State) String() string {
	text := fmt.Sprintf("time %d", s.Now)
	for i, c := range s.Clusters[:s.w.Regions+1] {
		text += fmt.Sprintf("; %s at %d", names[i], c.Clock)
		if e := s.at(i).escrow; e.Window.End != 0 {
			text += fmt.Sprintf(" has %d−%d of %v", e.Granted, e.Returned, e.Window)
		}
		if s.at(i).isHome {
			text += " is the home"
		}
		if e := c.Edge; e.Granted > 0 {
			text += fmt.Sprintf(", its edge %d−%d of %d until %d", e.Granted, e.Returned, e.Start, e.Until)
		}
	}
	return text + s.Central.String()
}
