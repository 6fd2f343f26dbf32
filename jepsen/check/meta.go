package check

import (
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// Meta describes a run: its configuration, the times of its phases, and the state of the cluster at
// its end. It is stored as run.json.
type Meta struct {
	Name     string    `json:"name"` // of the scenario
	Seed     uint64    `json:"seed"`
	Version  string    `json:"version"` // of the source
	Mutant   string    `json:"bug,omitempty"`
	Command  string    `json:"command"` // does the same again
	Started  time.Time `json:"started"`
	Workload string    `json:"workload"`
	Nemeses  []string  `json:"nemeses"`
	Nodes    []string  `json:"nodes"`
	// Setup is how the cluster was configured, for people.
	Setup map[string]string `json:"setup,omitempty"`

	Heartbeat time.Duration     `json:"heartbeat"`
	Phases    Phases            `json:"phases"`
	Wall      history.WallClock `json:"wall"`
	Committed uint64            `json:"committed"` // index up to which the log is known to be committed
	Digests   *Digests          `json:"digests,omitempty"`
	Last      *LastWrite        `json:"last_write,omitempty"`
	Need      Requirements      `json:"need"`
	// Linear names the policies whose budgets porcupine checks. They have few operations, each with
	// one lease request.
	Linear []string `json:"linear"`
	// UserPolicies names the policies of ordinary users, whose keys the checkers of G11 judge.
	UserPolicies []string `json:"user_policies,omitempty"`
	// Invoice is nil unless the workload has shops.
	Invoice *Invoice `json:"invoice,omitempty"`
	// Plan is nil unless the run is a black-box run.
	Plan *Plan `json:"plan,omitempty"`
	// Excused are parts of log lines that the faults of this run explain.
	Excused []string `json:"excused,omitempty"`
	// Died describes the processes that exited unexpectedly, or that did not exit when they were
	// asked to.
	Died []string `json:"died,omitempty"`
	// Regions have their Name, Nodes, Committed, Digests, Last, Need and Linear. Their hosts, clients
	// and files have names that begin with Name and a hyphen.
	Regions []Meta `json:"regions,omitempty"`
}

// Phases holds the times at which the phases of a run began.
type Phases struct {
	Boot   history.Time `json:"boot"`
	Warm   history.Time `json:"warm"`   // traffic begins
	Faults history.Time `json:"faults"` // faults begin
	Healed history.Time `json:"healed"` // the last fault was taken back
	Quiet  history.Time `json:"quiet"`  // traffic ends
	End    history.Time `json:"end"`
}

// Digests holds the state digests of all replicas at the end of a run.
type Digests struct {
	Index uint64            `json:"index"`
	Nodes map[string]string `json:"nodes"` // digest, or "error: ..."
	Took  time.Duration     `json:"took"`  // from the first attempt to the response of all nodes
}

// LastWrite describes the final exchange of a run, which must succeed.
type LastWrite struct {
	At    history.Time  `json:"at"`
	Took  time.Duration `json:"took"`
	Index uint64        `json:"index"`
	Error string        `json:"error,omitempty"`
}

// Requirements are the thresholds that a run must meet to pass: enough activity of each kind, and a
// quick enough recovery from the faults.
type Requirements struct {
	Exchanges  int            `json:"exchanges"`         // acknowledged, all clients together
	WarmRate   float64        `json:"warm_rate"`         // acknowledged exchanges per second before the first fault
	Admissions escrow.Credits `json:"admissions"`        // units admitted by edges
	Denials    int64          `json:"denials"`           // requests denied by edges: limits were reached
	Windows    int            `json:"windows"`           // windows that ended
	Full       int            `json:"full"`              // windows that were spent to at least half
	Repeats    int            `json:"repeats"`           // repeated requests that took effect
	Changes    int            `json:"changes"`           // changes of policies that took effect
	Linear     int            `json:"linear"`            // operations that porcupine saw
	Recalls    int            `json:"recalls,omitempty"` // recall notices that were answered in time
	// KeyChanges is the number of changes of keys that must be acknowledged.
	KeyChanges int `json:"key_changes,omitempty"`
	// Pending is the number of units that edges must admit under strategies without fixed windows, and
	// Reservations the number of reservations that must be allowed.
	Pending      int `json:"pending,omitempty"`
	Reservations int `json:"reservations,omitempty"`
	// ReservedPermits is the number of reservations with a permit that must be allowed. Reservations does not count them.
	ReservedPermits int `json:"reserved_permits,omitempty"`
	// Shadowed is the number of stacks with an enforced part that only shadow mode must allow.
	Shadowed int `json:"shadowed,omitempty"`
	// AtHome is the number of requests of ordinary users that their homes must decide. Served is the share of
	// the admissions that users are owed which they must get, in [0, 1]; see userService and servedShare.
	AtHome int     `json:"at_home,omitempty"`
	Served float64 `json:"served,omitempty"`
	// Fallbacks is the number of requests that fallbacks must admit, and also deny, for each kind of visit and each API. If it is
	// not 0, the run needs a cut that lasts for several seconds after the regions have noticed it.
	Fallbacks int `json:"fallbacks,omitempty"`
	// Exercised names the verdicts that must not be NotExercised. If EveryLimit is true, neither may a limit of a black-box run.
	Exercised  []string `json:"exercised,omitempty"`
	EveryLimit bool     `json:"every_limit,omitempty"`
	// PromptAnswers requires that holders answer every recall in time until the first fault.
	PromptAnswers bool `json:"prompt_answers,omitempty"`
	// MayTimeOut accepts that all calls which a region forwards under one policy after the faults run out of time, as they can on a
	// slow machine. The root must still decide at least one forwarded call of the region. In a black-box run, a request without a
	// decision then does not count as a request that was not served.
	MayTimeOut bool `json:"may_time_out,omitempty"`
	// Of calls of the public contract:
	Public       int           `json:"public,omitempty"`        // decided
	PublicDenied int           `json:"public_denied,omitempty"` // decided, and denied
	PublicLinear int           `json:"public_linear,omitempty"` // operations that porcupine saw
	Local        int           `json:"local,omitempty"`         // checks that nodes decided from credits of their own
	Slots        int           `json:"slots,omitempty"`         // slots that were held
	Writes       int           `json:"writes,omitempty"`        // that the resource took
	Shared       int           `json:"shared,omitempty"`        // windows in which edges and public calls both were admitted
	Regional     int           `json:"regional,omitempty"`      // windows in which the root and all regions admitted
	InFlight     int           `json:"in_flight"`               // operations under way in each fault
	Covered      float64       `json:"covered"`                 // share of the log that was replayed
	FirstReply   time.Duration `json:"first_reply"`             // after the faults
	CatchUp      time.Duration `json:"catch_up"`                // of all nodes, after the faults
	SlowFactor   float64       `json:"slow_factor"`             // p99 after the faults over p99 before
	SlowFloor    time.Duration `json:"slow_floor"`              // a p99 below this is never too slow
}

// DefaultRequirements suits a run of half a minute on a small machine.
func DefaultRequirements() Requirements {
	return Requirements{
		Exchanges: 300, WarmRate: 10, Admissions: 1000, Denials: 1, Windows: 5, Full: 1, Linear: 50, InFlight: 1,
		Covered: 0.9, FirstReply: 5 * time.Second, CatchUp: 30 * time.Second, SlowFactor: 2, SlowFloor: 750 * time.Millisecond,
		PromptAnswers: true,
	}
}
