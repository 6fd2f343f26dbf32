package recovery

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// A World configures a small cluster with two edges, and the faults that may happen.
type World struct {
	Ticks       int          // of Beat, until time ends
	Beat        clock.Millis // between two ticks
	Length      clock.Millis // of a window
	MaxLeaseTTL clock.Millis // lease
	Limit       int          // of a window
	Jumps       []int        // by how much the clock may be ahead after a recovery, or behind
	Reopen      bool         // see fsm.Recover
	Rule        Rule         // that is broken
}

// Small returns a world that lasts for a window and a half.
func Small() World {
	return World{Ticks: 3, Beat: 10, Length: 20, MaxLeaseTTL: 12, Limit: 1, Jumps: []int{0}}
}

// Jumping returns the small world with a clock that is wrong, before or after the recovery.
func Jumping() World {
	w := Small()
	w.Jumps = []int{15, -15}
	return w
}

// Reopening returns a small world with a long window, whose recovery chooses service over safety.
func Reopening() World {
	return World{Ticks: 2, Beat: 6, Length: 30, MaxLeaseTTL: 5, Limit: 1, Jumps: []int{0}, Reopen: true}
}

// Validate reports the first thing that makes no sense.
func (w *World) Validate() error {
	switch {
	case w.Ticks < 0 || w.Ticks > 100 || w.Limit < 1 || w.Limit > 100:
		return fmt.Errorf("%d ticks, limit %d: want 0 to 100 and 1 to 100", w.Ticks, w.Limit)
	case len(w.Jumps) == 0 || slices.Min(w.Jumps) < -1000 || slices.Max(w.Jumps) > 1000:
		return fmt.Errorf("jumps %v: want some from -1000 to 1000", w.Jumps)
	case w.Rule != Intact && !slices.Contains(Rules(), w.Rule):
		return fmt.Errorf("rule %q: want one of %v", w.Rule, Rules())
	}
	return nil
}

// Kinds of actions.
const (
	tick uint8 = iota
	ask
	serve
	receive
	spend
	save
	recover
	stray
)

var kinds = [...]struct{ name, text string }{
	tick: {"tick", "time passes"}, ask: {"ask", "%c asks for 1"}, serve: {"serve", "the cluster serves %c"},
	receive: {"receive", "%c receives the response"},
	spend:   {"spend", "%c spends 1"}, save: {"save", "the state is saved"}, recover: {"recover", "the cluster is lost, and recovered"},
	stray: {"stray", "a node of the lost cluster serves %c"},
}

const edges = 2

// A state is the world at one instant.
type state struct {
	facts
	w *World
}

// facts have a fixed size, to be encoded.
type facts struct {
	Tick, Ahead int64 // real time; cluster clock less real time
	Cluster     owner
	Old         owner // that was saved. After the recovery a node that was left out has it
	Saved, Lost bool
	Edges       [edges]edge

	// The account of the window in which the clock of the cluster is, by that clock.
	Start     int64
	Admitted  int64
	Forgotten int64 // credits that the lost cluster had granted in it, and that the saved state lacks
}

// Kinds implements model.Model.
func (w *World) Kinds() (names []string) {
	for _, k := range kinds {
		names = append(names, k.name)
	}
	return names
}

// Label implements model.Model.
func (w *World) Label(a model.Action) string {
	switch a.Kind() {
	case tick, save:
		return kinds[a.Kind()].text
	case recover:
		return fmt.Sprintf("%s with the clock %+d", kinds[recover].text, w.Jumps[a.Arg()])
	}
	return fmt.Sprintf(kinds[a.Kind()].text, 'a'+rune(a.Arg()))
}

// New implements model.Model.
func (w *World) New() *state { return &state{w: w} }

// Init implements model.Model.
func (w *World) Init(emit func(*state)) {
	s := w.New()
	s.Ahead = 1000 * int64(w.Length)
	s.Start = s.Ahead
	s.Cluster = w.bootstrap(s.clock())
	for i := range s.Edges {
		s.Edges[i].Incarnation = 1
	}
	emit(s)
}

func (s *state) real() int64         { return s.Tick * int64(s.w.Beat) }
func (s *state) clock() clock.Millis { return clock.Millis(s.Ahead + s.real()) }
func (s *state) at() clock.Nanos     { return clock.Nanos(s.real()) * clock.NanosPerMilli }

// Actions implements model.Model.
func (w *World) Actions(dst []model.Action, s *state) []model.Action {
	if s.Tick < int64(w.Ticks) {
		dst = append(dst, model.Act(tick, 0))
	}
	if !s.Saved {
		dst = append(dst, model.Act(save, 0))
	}
	if s.Saved && !s.Lost {
		for i := range w.Jumps {
			dst = append(dst, model.Act(recover, uint32(i)))
		}
	}
	for i := range s.Edges {
		e, arg := &s.Edges[i], uint32(i)
		if e.wants(s) {
			dst = append(dst, model.Act(ask, arg))
		}
		if e.Request.Seq > 0 {
			dst = append(dst, model.Act(serve, arg))
			if s.Lost && e.Knew == int64(s.Cluster.Recovery.Generation) {
				dst = append(dst, model.Act(stray, arg))
			}
		}
		if e.Answer.Seq > 0 {
			dst = append(dst, model.Act(receive, arg))
		}
		if e.lease().Holding().Unspent() > 0 && s.real() < e.Until {
			dst = append(dst, model.Act(spend, arg))
		}
	}
	return dst
}

// Apply implements model.Model.
func (w *World) Apply(s *state, a model.Action) error {
	err := s.do(a)
	s.normalise()
	return err
}

// normalise makes states alike that behave alike. While nothing of an edge is under way, the
// number of its next request only has to be higher; and all that a node of the lost cluster
// does is to refuse who knows the new one.
func (s *state) normalise() {
	for i := range s.Edges {
		e := &s.Edges[i]
		if e.Request.Seq == 0 && e.Answer.Seq == 0 {
			e.Seq = min(e.Seq, 1)
			s.Cluster.Sessions[i].Seq, s.Old.Sessions[i].Seq = min(s.Cluster.Sessions[i].Seq, 1), min(s.Old.Sessions[i].Seq, 1)
		}
	}
	if s.Lost && s.w.Rule != AnyGeneration {
		s.Old = owner{Recovery: s.Old.Recovery}
	}
}

func (s *state) do(a model.Action) error {
	w := s.w
	i := int(a.Arg())
	switch a.Kind() {
	case tick:
		s.Tick++
		s.turn()
	case save:
		s.Old, s.Saved = s.Cluster, true
	case recover:
		return s.recover(clock.Millis(w.Jumps[i]))
	case ask:
		s.Edges[i].sendRequest(s)
	case serve:
		return s.serve(i, &s.Cluster)
	case stray:
		return s.serve(i, &s.Old)
	case receive:
		s.receive(i)
	case spend:
		return s.spend(i)
	}
	return nil
}

// turn begins the account again with each window.
func (s *state) turn() {
	if start := int64(s.clock()/s.w.Length) * int64(s.w.Length); start != s.Start {
		s.Start, s.Admitted, s.Forgotten = start, 0, 0
	}
}

// recover loses the cluster, and restores it from the state that was saved.
func (s *state) recover(jump clock.Millis) error {
	s.Lost = true
	s.Ahead += int64(jump)
	s.turn()
	if s.w.Reopen {
		s.Forgotten = s.Cluster.Budget.outstanding(s.Start) - s.Old.Budget.outstanding(s.Start)
	}
	s.Cluster = s.Old
	return s.w.recovered(&s.Cluster, s.clock())
}

// spend admits one unit. Unless the budget was reopened, what was granted before the recovery may
// be spent only while nothing is granted after it. Within a window of the clock, if that did not
// jump, no more is admitted than the limit and what a reopened budget has forgotten.
func (s *state) spend(i int) error {
	e := &s.Edges[i]
	l := e.lease()
	if !l.Spend(s.at(), 1) {
		return errors.New("a live lease admits nothing")
	}
	e.store(l, e.Until)
	s.Admitted++
	if s.Lost && !s.w.Reopen && e.GrantedIn != int64(s.Cluster.Recovery.Generation) && int64(s.clock()) >= s.Cluster.Since {
		return fmt.Errorf("Apart: %c spends what the lost cluster granted, and the budget is open again since %d",
			'a'+rune(i), s.rel(s.Cluster.Since))
	}
	allowed := int64(s.w.Limit) + s.Forgotten
	if len(s.w.Jumps) == 1 && s.w.Jumps[0] == 0 && s.Admitted > allowed {
		return fmt.Errorf("G1: %d admitted from %d on, with limit %d and %d that were forgotten",
			s.Admitted, s.rel(s.Start), s.w.Limit, allowed-int64(s.w.Limit))
	}
	return nil
}

func (s *state) rel(t int64) int64 { return t - 1000*int64(s.w.Length) }

// Check implements model.Model.
func (w *World) Check(*state) error { return nil } // each step checks what it does

// Encode implements model.Model.
func (w *World) Encode(dst []byte, s *state) []byte {
	dst, err := binary.Append(dst, binary.LittleEndian, &s.facts)
	if err != nil {
		panic(err)
	}
	return dst
}

// Decode implements model.Model.
func (w *World) Decode(s *state, data []byte) error {
	_, err := binary.Decode(data, binary.LittleEndian, &s.facts)
	return err
}

// String describes the state in one line. Instants are shown by their distance from the
// beginning.
func (s *state) String() string {
	c := &s.Cluster
	text := fmt.Sprintf("clock %d, generation %d", s.rel(int64(s.clock())), c.Recovery.Generation)
	if c.Since > int64(s.clock()) {
		text += fmt.Sprintf(" on hold until %d", s.rel(c.Since))
	}
	if b := &c.Budget; b.Exists {
		text += fmt.Sprintf(", [%d, %d)", s.rel(b.Start), s.rel(b.End))
		for _, h := range b.Holders {
			if h.Holder != 0 {
				text += fmt.Sprintf(" %d has %d/%d", h.Holder, h.Granted, h.Used)
			}
		}
	}
	for i := range s.Edges {
		text += fmt.Sprintf(" | %c %v", 'a'+rune(i), &s.Edges[i])
	}
	return text + fmt.Sprintf(" | admitted %d, forgotten %d", s.Admitted, s.Forgotten)
}
