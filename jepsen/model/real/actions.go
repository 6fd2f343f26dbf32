package real

import (
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
)

// Kinds of actions, of which each engine adds its own from firstOwn on.
const (
	tick uint8 = iota
	call
	receive
	spend
	serve
	die
	stamp
	commit
	note
	elect
	step
	alter
	sweep
	steer
	crash
	restart
	restore
	readStamp
	firstOwn
)

// A kind is a kind of action: its name, and its text in transcripts, in which % is
// the process that acts, # the message or what else is chosen.
type kind struct{ name, text string }

var kinds = []kind{
	tick:      {"tick", "time passes"},
	call:      {"call", "% asks for #"},
	receive:   {"receive", "% receives response #"},
	spend:     {"spend", "% spends 1"},
	serve:     {"serve", "serve request # of %"},
	die:       {"restart client", "% crashes and starts again"},
	stamp:     {"stamp", "stamp nothing"},
	commit:    {"commit", "commit"},
	note:      {"note", "% applies the log"},
	elect:     {"elect", "% leads"},
	step:      {"step", "step by #"},
	alter:     {"change", "#"},
	sweep:     {"sweep", "the sweep passes"},
	steer:     {"steer", "steer #"},
	crash:     {"crash", "% crashes and starts again"},
	restart:   {"restart all", "all nodes crash and start again"},
	restore:   {"restore", "restore from a snapshot"},
	readStamp: {"read stamp", "read the next stamp"},
}

// kinds returns those of the world: the common ones, and after them those of each
// engine.
func (w *World) kinds() []kind {
	all := kinds[:firstOwn:firstOwn]
	for _, name := range w.Traffic {
		all = append(all, engines[traffic(name)].kinds...)
	}
	return all
}

// own returns how far the engine's own kinds are from where the engine numbers them.
func (w *World) own(engine int) (shift uint8) {
	for _, name := range w.Traffic {
		t := traffic(name)
		if t == engine {
			break
		}
		shift += uint8(len(engines[t].kinds))
	}
	return shift
}

// Kinds implements model.Model.
func (w *World) Kinds() (names []string) {
	for _, k := range w.kinds() {
		names = append(names, k.name)
	}
	return names
}

// Label implements model.Model.
func (w *World) Label(a model.Action) string {
	c, first := chosen(a), 'a'
	what := fmt.Sprint(c.place + 1)
	switch a.Kind() {
	case call:
		what = fmt.Sprint(w.Wants[c.place])
	case note, elect, crash:
		first = 'A'
	case step:
		what = fmt.Sprint(w.Jumps[c.place])
	case alter:
		what = w.changes()[c.place].String()
	case steer:
		what = [...]string{"level", "fast", "slow"}[c.place]
	}
	if w.kinds()[a.Kind()] == changeKeyKind {
		what = w.KeyActions[c.place]
	}
	return strings.NewReplacer("%", string(first+rune(c.process)), "#", what).Replace(w.kinds()[a.Kind()].text) + c.fate()
}

// Actions implements model.Model.
func (w *World) Actions(dst []model.Action, s *state) []model.Action {
	if s.tick < s.last {
		dst = append(dst, by(tick, 0))
	}
	first := len(dst)
	dst = s.room.actions(dst)
	for i, a := range dst[first:] {
		if a.Kind() >= firstOwn {
			dst[first+i] = model.Act(a.Kind()+s.own, a.Arg())
		}
	}
	dst = s.nodeActions(dst)
	if s.leader >= 0 {
		dst = s.leaderActions(dst)
	}
	if len(s.pending) > 0 && s.pending[0].what != aCall {
		dst = append(dst, by(commit, 0))
	}
	if s.room.sweepable() {
		dst = append(dst, by(sweep, 0))
	}
	if s.left.Restores > 0 {
		dst = append(dst, by(restore, 0))
	}
	return dst
}

func (s *state) nodeActions(dst []model.Action) []model.Action {
	elections := s.left.Elections > 0 || s.w.Recovers && s.leader < 0
	for i := range s.nodes {
		n := &s.nodes[i]
		if !n.fresh {
			dst = append(dst, by(note, i))
		}
		if elections && (n.fresh || s.w.Rule == NoBarrier) {
			dst = append(dst, by(elect, i))
		}
		if s.left.Crashes > 0 {
			dst = append(dst, by(crash, i))
		}
	}
	if s.left.Restarts > 0 {
		dst = append(dst, by(restart, 0))
	}
	return dst
}

// canFinishBatch reports whether the leader can stamp an entry.
func (s *state) canFinishBatch() bool {
	return s.leader >= 0 && (s.w.Pipeline == 0 || len(s.pending) < s.w.Pipeline)
}

func (s *state) leaderActions(dst []model.Action) []model.Action {
	w := s.w
	if w.Slew > 0 {
		for i, slew := range steers {
			if s.nodes[s.leader].source.Slew != w.Slew*slew {
				dst = append(dst, choice{place: i}.of(steer))
			}
		}
	}
	if !s.canFinishBatch() {
		return dst
	}
	if w.Rule == EarlyStamp && s.read == 0 {
		dst = append(dst, by(readStamp, 0))
	}
	if s.stampAdvances() {
		dst = append(dst, by(stamp, 0))
	}
	if s.left.Steps > 0 {
		for i := range w.Jumps {
			dst = append(dst, choice{place: i}.of(step))
		}
	}
	gone := s.policy.deleted || !s.policy.exists
	if s.left.Changes > 0 || gone && w.Recovers {
		for i, c := range s.options {
			if s.room.changes(c) && (s.left.Changes > 0 || c.delete) {
				dst = append(dst, choice{place: i}.of(alter))
			}
		}
	}
	return dst
}

// stampAdvances reports whether an entry without a command would move the clock of
// the state machine. Others change nothing.
func (s *state) stampAdvances() bool {
	newest := s.now
	for i := range s.pending {
		newest = max(newest, s.pending[i].stamp)
	}
	return s.leading() > newest
}

// Apply implements model.Model.
func (w *World) Apply(s *state, a model.Action) error {
	kind := a.Kind()
	if kind >= firstOwn {
		kind -= s.own
	}
	err := s.do(kind, chosen(a))
	s.left.normalise()
	if !w.raw {
		s.normalise()
	}
	return err
}

func (s *state) do(kind uint8, c choice) error {
	if c.keep {
		s.left.spend(&s.left.Duplicates)
	}
	switch kind {
	case tick:
		s.tick++
	case stamp:
		return s.finishBatch(entry{what: nothing}, c)
	case commit:
		e := s.pending[0]
		s.pending = append(s.pending[:0], s.pending[1:]...)
		return s.commit(&e, c)
	case step:
		s.left.spend(&s.left.Steps)
		return s.finishBatch(entry{what: aStep, to: s.leading() + clock.Millis(s.w.Jumps[c.place])}, c)
	case alter:
		if s.left.Changes > 0 { // else a deleted policy comes back
			s.left.spend(&s.left.Changes)
		}
		return s.finishBatch(entry{what: aChange, change: c.place}, c)
	case sweep:
		if r, ok := s.room.(interface{ sweepWith(func() error) error }); ok {
			return r.sweepWith(s.sweepAll)
		}
		return s.sweepAll()
	case restore:
		s.left.spend(&s.left.Restores)
		return s.restore()
	case note, elect, steer, crash, restart, readStamp:
		s.doNode(kind, c)
	case die:
		s.left.spend(&s.left.Deaths)
		return s.room.do(kind, c)
	default:
		return s.room.do(kind, c)
	}
	return nil
}

func (s *state) doNode(kind uint8, c choice) {
	switch kind {
	case note:
		s.note(&s.nodes[c.process], s.now)
	case elect:
		if s.leader >= 0 || !s.w.Recovers {
			s.left.spend(&s.left.Elections)
		}
		var ahead clock.Millis
		if s.w.Rule == WallClock || s.w.Rule == SlotWallClock {
			ahead = s.w.Length
		}
		// Entries that the predecessor stamped and that were not committed by now are
		// overwritten.
		s.elect(c.process, ahead)
		s.pending, s.read = s.pending[:0], 0
	case steer:
		s.steer(steers[c.place], s.w.Slew)
	case crash:
		s.left.spend(&s.left.Crashes)
		s.crash(c.process)
	case restart:
		s.left.spend(&s.left.Restarts)
		for i := range s.nodes {
			s.crash(i)
		}
	case readStamp:
		s.read = s.leading()
	}
	if s.leader < 0 {
		s.read = 0
	}
}

// steers are the slews that a leader may have, in units of the largest.
var steers = [...]clock.PPM{0, 1, -1}

// An entry is a stamped batch of one command at most.
type entry struct {
	what   content
	stamp  clock.Millis
	to     clock.Millis // aStep
	change int          // aChange: index into World.changes
}

type content uint8

const (
	nothing content = iota
	aCall           // the engine's state knows which
	aStep
	aChange
)

func (e *entry) serialize(f *codec) {
	nums(f, &e.change)
	num(f, &e.what)
	f.instant(&e.stamp)
	f.instant(&e.to)
}

// finishBatch closes a batch and reads its stamp. Nothing is lost by doing both at once:
// a request that waits in a closed batch might as well arrive later. Without a
// pipeline the entry is committed at once, see the package comment.
func (s *state) finishBatch(e entry, c choice) error {
	e.stamp = s.leading()
	if s.w.Rule == EarlyStamp && s.read != 0 {
		e.stamp, s.read = s.read, 0
	}
	if s.w.Rule == KeptStamp {
		s.nodes[s.leader].stamp = e.stamp
	}
	if s.w.Pipeline == 0 {
		return s.commit(&e, c)
	}
	s.pending = append(s.pending, e)
	return nil
}

// commit puts the oldest stamped entry into the log permanently and has the state
// machine apply it.
func (s *state) commit(e *entry, c choice) error {
	var cmd fsm.Command
	switch e.what {
	case aCall:
		return s.room.commit(e, c)
	case aStep:
		cmd = fsm.Step{To: e.to}
	case aChange:
		cmd = s.amend(s.options[e.change])
	}
	res, err := s.apply(cmd, e)
	if err == nil && res.Err != nil {
		err = fmt.Errorf("%T: %w", cmd, res.Err)
	}
	return err
}

// propose has the leader stamp and commit a call at once.
func (s *state) propose(cmd fsm.Command) (fsm.Result, error) {
	return s.apply(cmd, &entry{what: aCall, stamp: s.leading()})
}
