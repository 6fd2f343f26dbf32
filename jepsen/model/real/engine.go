package real

import (
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// An engine models one kind of traffic: the clients' requests, the state machine's records of them,
// the invariants, and the rules that can be disabled. To add an engine, write a new file and list
// its engine in engines.
type engine struct {
	name     string
	kinds    []kind                   // of actions, besides those that all have
	newState func(*state) engineState // a new one, whose content does not matter
	rules    func() []Refutation      // nil if only mutants of the real code test its checks
	pipeline bool                     // its calls can wait in entries that are not committed
}

var engines = []engine{
	leasing, slotting, sharing, metering, pooling, sharesOfOne, blockLeasing, tenantLeasing, stacking, recalling, keyChanging,
	bucketChanging, pendingUnits,
}

// An engineState is the part of a state that belongs to its engine. Clients are numbered, and the
// data of each client is serialized separately, so that clients can be permuted.
type engineState interface {
	// begin makes the initial state.
	begin()
	// serialize writes or reads what is about no client alone, serializeClient what is about
	// one, and serializeStored only what the state machine keeps of it.
	serialize(*codec)
	serializeClient(f *codec, i int)
	serializeStored(f *codec, i int)
	// normalise brings the engine's state into normal form; see state.normalise.
	normalise()
	describe(*strings.Builder)
	describeClient(b *strings.Builder, i int)

	// actions appends what clients may do, and what the leader may do for them.
	actions([]model.Action) []model.Action
	do(kind uint8, c choice) error
	// commit has the call applied that is in a stamped entry.
	commit(*entry, choice) error

	// policy is the one under which everybody asks, and changes reports whether a
	// change of it would be one.
	policy(limit int, length clock.Millis) policy.Policy
	changes(change) bool
	// show adds the engine's records to an image of the state machine, and take reads them back
	// after the machine has changed them.
	show(*fsm.Image)
	take(*fsm.Image) error
	// sweepable reports whether a sweep would forget something.
	sweepable() bool
	// applied is called after each entry. It reports what ran back or was forgotten.
	applied(*entry) error
	// restored is called after the state came from a snapshot.
	restored()

	// check reports what must not be in any state.
	check() error
	// counts returns how many were admitted, are out, hold something and are under way.
	counts() counts
}

// counts are what a run reports the largest values of.
type counts struct{ admitted, out, holders, messages int }

// plain has the defaults that most implementations of engineState share.
type plain struct{ *state }

func (plain) commit(*entry, choice) error { panic("no pipeline") } // World.Validate
func (plain) restored()                   {}

// changes: only the limit.
func (p plain) changes(c change) bool {
	return c.limit != 0 && c.limit != p.policy.limit && p.policy.exists && !p.policy.deleted
}

// traffic returns the place of an engine in the list, -1 if there is none.
func traffic(name string) int {
	return slices.IndexFunc(engines, func(e engine) bool { return e.name == name })
}

// Traffics lists the names of all engines.
func Traffics() (names []string) {
	for _, e := range engines {
		names = append(names, e.name)
	}
	return names
}
