package shares

import (
	"fmt"
	"slices"
	"unsafe"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

// A World configures one concurrency limit, a few edges, and the faults that may happen. Time is
// counted in ticks.
type World struct {
	Edges int  // one or two
	Ticks int8 // until time ends
	Limit int8 // requests in flight
	TTL   int8 // for how long a holder may go on that receives nothing
	Abort int8 // for how long a request uses the resource after it was cancelled
	// Overtakes says that of each kind two messages are under way to and from an edge. One of them
	// may always arrive late, again, or never.
	Overtakes bool

	Slots bool // clients ask for slots
	Leave bool // edges leave and come back
	Steps bool // a request starts in several steps, between which others happen

	Lags     int8 // ticks by which the owner's clock falls behind, after failovers
	Jumps    int8 // times that it steps forward, by two ticks
	Sessions int8 // times that an edge gets another number
	Restores int8 // times that the owner is restored from an older state
	Remakes  int8 // times that the policy is deleted and made again
	Shortens int8 // ticks by which the ttl gets shorter
	Lowers   int8 // by how much the limit may come down
	Rule     Rule // that is broken
}

// Validate reports the first thing that makes no sense.
func (w *World) Validate() error {
	switch {
	case w.Edges < 1 || w.Edges > edges:
		return fmt.Errorf("%d edges: want 1 to %d", w.Edges, edges)
	case w.Ticks < 0 || w.Ticks+2*w.Jumps > 10:
		return fmt.Errorf("%d ticks and %d jumps: want at most 10 ticks, of which each jump takes 2", w.Ticks, w.Jumps)
	case w.Limit < 1 || w.Limit > 5 || w.TTL <= w.Abort+w.Shortens || w.TTL > 5:
		return fmt.Errorf("limit %d and ttl %d: want 1 to 5, and the ttl longer than a request may go on", w.Limit, w.TTL)
	case w.Sessions+w.Restores > 1:
		return fmt.Errorf("%d sessions and %d restores: want at most one of them", w.Sessions, w.Restores)
	case w.Rule != Intact && !slices.Contains(Rules(), w.Rule):
		return fmt.Errorf("rule %q: want one of %v", w.Rule, Rules())
	}
	return nil
}

// Kinds of actions.
const (
	tick uint8 = iota
	lag
	jump
	ask
	want
	peek
	leave
	serve
	receive
	begin
	proceed
	end
	admit
	release
	session
	restore
	remake
	shorten
	lower
)

var kinds = [...]struct{ name, text string }{
	tick: {"tick", "time passes"}, lag: {"lag", "time passes, but not on the owner's clock"},
	jump: {"jump", "the owner's clock steps forward"},
	ask:  {"ask", "%c reports"}, want: {"want", "%c reports that it wants all"}, peek: {"peek", "%c reads what is in use"},
	leave: {"leave", "%c leaves"},
	serve: {"serve", "the owner serves %c"}, receive: {"receive", "%c receives from the owner"}, begin: {"begin", "%c starts a request"},
	proceed: {"proceed", "%c takes a step to start a request"}, end: {"end", "a request of %c ends"},
	admit: {"admit", "a client asks for a slot"}, release: {"release", "a slot comes back"},
	session: {"session", "%c gets another number"}, restore: {"restore", "the owner is restored"},
	remake:  {"remake", "the policy is deleted and made again"},
	shorten: {"shorten", "the ttl gets shorter"}, lower: {"lower", "the limit comes down"},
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
	text := kinds[a.Kind()].text
	switch a.Kind() {
	case ask, want, peek, leave, begin, proceed, end, session, serve, receive:
		text = fmt.Sprintf(text, 'a'+rune(a.Arg()/2))
	}
	if a.Arg()%2 == 1 {
		text += ", by an older message"
	}
	return text
}

// New implements model.Model.
func (w *World) New() *state { return &state{w: w} }

// Init implements model.Model.
func (w *World) Init(emit func(*state)) {
	s := w.New()
	s.Clock = 1 // see rank: what is remembered of the order of instants comes before
	s.Left = budgets{w.Lags, w.Jumps, w.Sessions, w.Restores, w.Remakes, w.Shortens, w.Lowers}
	s.Owner = owner{First: 1, TTL: w.TTL, Limit: w.Limit}
	s.Allowed = w.Limit
	for i := range s.Edges {
		s.Edges[i].Holder = int8(i + 1)
	}
	emit(s)
}

// Actions implements model.Model.
func (w *World) Actions(dst []model.Action, s *state) []model.Action {
	add := func(may bool, kind uint8, arg int) {
		if may {
			dst = append(dst, model.Act(kind, uint32(arg)))
		}
	}
	more := s.Tick < w.Ticks
	add(more, tick, 0)
	add(more && s.Left.Lags > 0, lag, 0)
	add(s.Left.Steps > 0, jump, 0)
	for i := range s.Edges[:w.Edges] {
		e, arg := &s.Edges[i], 2*i
		known := e.Holder >= s.Owner.First
		add(known && e.unsent(s.Tick, 0), ask, arg)
		add(known && e.unsent(s.Tick, w.Limit), want, arg)
		add(w.Rule == Torn && !e.Peeked, peek, arg)
		add(w.Leave && known && s.Tick < e.Until && e.InUse == 0 && e.Start.Step == idle, leave, arg)
		for k := range e.Reports {
			add(e.Reports[k].Seq > 0 && e.Reports[k].Holder >= s.Owner.First, serve, arg+k)
			add(e.Shares[k].Holder > 0, receive, arg+k)
		}
		switch {
		case w.Rule == LookFirst:
			add(e.Start.Step == read || s.Tick < e.Until && e.InUse < e.Share, proceed, arg)
		case w.Steps:
			add(e.Start.Step != idle || e.Share > 0, proceed, arg)
		default:
			add(s.Tick < e.Until && e.InUse < e.Share, begin, arg)
		}
		add(e.InUse > e.counted(), end, arg)
		add(s.Left.Sessions > 0 || !known, session, arg)
	}
	add(w.Slots, admit, 0)
	add(s.Owner.Slots > 0, release, 0)
	add(s.Left.Restores > 0, restore, 0)
	add(s.Left.Remakes > 0, remake, 0)
	add(s.Left.Shortens > 0, shorten, 0)
	add(s.Left.Lowers > 0, lower, 0)
	return dst
}

// unsent reports whether a report with that want would say something that is not under way already.
func (e *edge) unsent(tick, want int8) bool {
	r := report{Holder: e.Holder, Applied: e.Applied, InUse: e.InUse, Want: max(e.InUse, want), Sent: tick}
	newest := e.Reports[0]
	newest.Seq = 0
	return r != newest || e.Reports[0].Seq < e.First
}

// counted returns how many requests are counted that may not start.
func (e *edge) counted() int8 {
	if e.Start.Step == counted {
		return 1
	}
	return 0
}

// Check implements model.Model.
func (w *World) Check(*state) error { return nil } // each step checks what it does

// Encode implements model.Model.
func (w *World) Encode(dst []byte, s *state) []byte { return append(dst, s.bytes()...) }

// Decode implements model.Model.
func (w *World) Decode(s *state, data []byte) error {
	if n := copy(s.bytes(), data); n != len(data) {
		return fmt.Errorf("a state has %d bytes, not %d", n, len(data))
	}
	return nil
}

// bytes returns the memory of the facts. All of them take one byte, so there is nothing in
// between.
func (f *facts) bytes() []byte { return unsafe.Slice((*byte)(unsafe.Pointer(f)), unsafe.Sizeof(*f)) }
