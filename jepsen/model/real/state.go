package real

import (
	"bytes"
	"errors"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// A state is the world at one instant, always in normal form, see normal.go.
type state struct {
	w *World

	cluster
	now    clock.Millis // of the state machine
	policy policyState
	left   Faults
	// operator is zero unless World.KeyChanges is positive.
	operator operator

	// Entries that the leader stamped and that are not committed, oldest first.
	pending []entry
	read    clock.Millis // EarlyStamp: the stamp for the next batch, 0 for none

	fast    [maxProcesses]bool // the clients' clocks
	traffic int                // index into engines
	room    engineState        // of that engine

	alike bool // Canonicalise: processes may change places as it is encoded

	// The remaining fields are not part of the state. They hold values derived from the world and
	// the traffic, the states and drivers of all engines, and values from before the newest entry.
	last       int      // tick
	options    []change // of the policy
	keyOptions []keyAction
	own        uint8 // see World.own
	rooms      []engineState
	drivers    []*driver
	outcome    fsm.Outcome // of the newest entry
	was        struct {
		now   clock.Millis
		limit int
	}
}

// policyState are what the state machine knows of the policy.
type policyState struct {
	exists    bool
	deleted   bool // but its window goes on
	limit     int
	length    clock.Millis // of windows
	since     clock.Millis
	forgotten clock.Millis // when one was
}

// New implements model.Model.
func (w *World) New() *state { return w.with(make([]*driver, len(engines))) }

// with returns an empty state that is driven by drivers.
func (w *World) with(drivers []*driver) *state {
	s := &state{w: w, last: w.last(), options: w.changes(), drivers: drivers, rooms: make([]engineState, len(engines))}
	s.cluster = cluster{time: &w.Time, leader: -1, nodes: make([]node, w.Leaders)}
	for _, text := range w.KeyActions {
		a, _ := parseKeyAction(text) // World.Validate reports the error.
		s.keyOptions = append(s.keyOptions, a)
	}
	return s
}

// enter makes a state one of that traffic.
func (s *state) enter(traffic int) {
	if s.room != nil && s.traffic == traffic {
		return
	}
	if s.rooms[traffic] == nil {
		s.rooms[traffic] = engines[traffic].newState(s)
	}
	s.traffic, s.room, s.own = traffic, s.rooms[traffic], s.w.own(traffic)
}

// Init implements model.Model. A cluster was bootstrapped, all nodes have applied its
// log, the first of them leads, and a window begins. There is one such state for
// each traffic and each way to assign rates to the processes.
func (w *World) Init(emit func(*state)) {
	for _, name := range w.Traffic {
		if w.Clocks == WorstClocks {
			emit(w.begin(name, func(process int) bool { return process >= w.Clients }))
			continue
		}
		for rates := range 1 << (w.Clients + w.Leaders) {
			emit(w.begin(name, func(process int) bool { return rates>>process&1 == 1 }))
		}
	}
}

// begin returns an initial state. Processes are the clients and after them the
// nodes.
func (w *World) begin(name string, fast func(process int) bool) *state {
	s := w.New()
	s.now, s.left, s.operator.changesLeft = w.base(), w.Faults, w.KeyChanges
	s.policy = policyState{exists: true, limit: w.Limit, length: w.Length}
	for i := range w.Clients {
		s.fast[i] = fast(i)
	}
	for i := range s.nodes {
		n := &s.nodes[i]
		n.fast = fast(w.Clients + i)
		s.note(n, s.now)
	}
	s.elect(0, 0)
	s.enter(traffic(name))
	s.room.begin()
	s.left.normalise()
	s.normalise()
	return s
}

var errCorrupt = errors.New("not a state of this world")

// Encode implements model.Model.
func (w *World) Encode(dst []byte, s *state) []byte {
	f := w.writing(dst)
	s.serialize(&f)
	return f.buf
}

// Decode implements model.Model.
func (w *World) Decode(s *state, data []byte) error {
	f := w.writing(data)
	f.reading = true
	s.serialize(&f)
	if f.bad || len(f.buf) > 0 {
		return errCorrupt
	}
	return nil
}

func (s *state) serialize(f *codec) {
	traffic := s.traffic
	num(f, &traffic)
	if f.reading {
		if traffic < 0 || traffic >= len(engines) {
			f.bad = true
			return
		}
		s.enter(traffic)
		s.leader, s.left, s.alike = -1, Faults{}, false // the rest is overwritten
	}
	num(f, &s.tick)
	s.serializeHead(f)
	possible := s.w.Faults.kinds()
	for i, n := range s.left.kinds() {
		if *possible[i] > 0 {
			num(f, n)
		}
	}
	num(f, &s.left.Any)
	if s.w.Rule == EarlyStamp {
		f.instant(&s.read)
	}
	if s.w.Pipeline > 0 {
		list(f, &s.pending, (*entry).serialize)
	}
	s.processes(f, s.w.Leaders, s.serializeNode)
	s.room.serialize(f)
	s.processes(f, s.w.Clients, s.serializeClient)
}

// serializeHead writes or reads the state machine's fields, except for the records of an engine.
func (s *state) serializeHead(f *codec) {
	p := &s.policy
	f.instant(&s.now)
	f.bits(&p.exists, &p.deleted)
	num(f, &p.limit)
	num(f, &p.length)
	f.instant(&p.since)
	f.instant(&p.forgotten)
	if s.w.KeyChanges > 0 {
		s.operator.serialize(f)
	}
}

func (s *state) serializeClient(f *codec, i int) {
	f.bits(&s.fast[i])
	s.room.serializeClient(f, i)
}

// Canonicalise implements model.Symmetric. Clients are alike, and so are nodes, but
// for what is part of what is sorted. The argument:
//
//   - No action, bound or check names a process; each is offered for every
//     process under the same condition.
//   - The state machine finds sessions and policies by name and holders by number, compares
//     them for equality, and nothing else; names and numbers are made from the
//     place of a client in the list each time a state is shown to it. Its tables
//     are hashed by name, but the order of records in them never reaches the
//     state, and the ledger's order of holders only the order in which it lists
//     them. It compares the fences of slots with each other only to reclaim those
//     of one instant in an order, and of a fixed limit that order does not matter.
//   - Everything that is about one client is encoded with it: its process, its
//     session, its allotment, its messages, its place among stamped entries. So
//     two states that differ by exchanging clients have the same set of encodings.
//
// So Encode sorts these encodings from now on, until the state is decoded.
func (w *World) Canonicalise(s *state) { s.alike = true }

// processes writes or reads n parts, sorted if they are alike.
func (s *state) processes(f *codec, n int, part func(f *codec, i int)) {
	var ends [maxProcesses + 1]int
	ends[0] = len(f.buf)
	for i := range n {
		part(f, i)
		ends[i+1] = len(f.buf)
	}
	if f.reading || !s.alike {
		return
	}
	places := [maxProcesses]int{0, 1, 2, 3, 4, 5}
	written := func(i int) []byte { return f.buf[ends[i]:ends[i+1]] }
	compare := func(i, k int) int { return bytes.Compare(written(i), written(k)) }
	if slices.IsSortedFunc(places[:n], compare) {
		return
	}
	slices.SortFunc(places[:n], compare)
	for _, i := range places[:n] {
		f.buf = append(f.buf, written(i)...)
	}
	f.buf = append(f.buf[:ends[0]], f.buf[ends[n]:]...)
}

func (s *state) rel(t clock.Millis) clock.Millis { return t - s.w.base() }

func (s *state) span(w escrow.Window) string {
	return escrow.Window{Start: s.rel(w.Start), End: s.rel(w.End)}.String()
}

// Check implements model.Model.
func (w *World) Check(s *state) error { return s.room.check() }

// Observables implements model.Observer.
func (w *World) Observables() []string {
	return []string{"admitted", "out", "holders", "messages", "lag"}
}

// Observe implements model.Observer.
func (w *World) Observe(dst []int64, s *state) []int64 {
	n := s.room.counts()
	var lag clock.Millis
	if s.leader >= 0 {
		lag = max(0, s.now-s.leading())
	}
	return append(dst, int64(n.admitted), int64(n.out), int64(n.holders), int64(n.messages), int64(lag))
}
