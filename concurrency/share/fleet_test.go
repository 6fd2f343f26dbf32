package share_test

import (
	"math/rand/v2"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/internal/deadline"
)

const (
	milli  = clock.Nanos(clock.NanosPerMilli)
	second = 1000 * milli
	ttl    = clock.Millis(4000)
)

var terms = share.Margins{Rates: clock.DefaultRates(), AbortTime: 500 * milli}

// A fleet simulates one owner and its edges in virtual time. Messages are delayed and may be lost,
// and pushes and responses may overtake each other.
type fleet struct {
	rnd    *rand.Rand
	now    clock.Nanos
	events deadline.Heap[clock.Nanos, func()]
	turn   share.Env
	pool   share.Pool
	edges  []*edge
	trip   clock.Nanos // the one-way delay between an edge and the owner
	commit clock.Nanos // the time that the owner takes to commit a decision
	lost   float64     // the fraction of messages that are lost

	use, most, done int // requests in flight, their peak, and requests completed
}

func newFleet(seed uint64, limit int64) *fleet {
	f := &fleet{rnd: rand.New(rand.NewPCG(seed, 1)), trip: milli / 2, commit: 2 * milli}
	f.entry(func(t *share.Env) { f.pool.SetLimit(t, limit) })
	return f
}

func (f *fleet) after(d clock.Nanos, do func()) {
	f.events.Push(f.now+max(0, d), do)
}

// message runs do after a delay, unless the simulated message is lost.
func (f *fleet) message(d clock.Nanos, do func()) {
	if f.rnd.Float64() >= f.lost {
		f.after(d, do)
	}
}

// run lets time pass.
func (f *fleet) run(d clock.Nanos) {
	end := f.now + d
	for f.events.Due(end) {
		at, do := f.events.Pop()
		f.now = at
		do()
	}
	f.now = end
}

// about returns a random duration with mean d.
func (f *fleet) about(d clock.Nanos) clock.Nanos {
	return clock.Nanos(f.rnd.ExpFloat64() * float64(d))
}

// entry runs a command at the owner, and delivers the resulting pushes.
func (f *fleet) entry(do func(*share.Env)) {
	f.turn.Now = 1 + clock.Millis(f.now/milli)
	f.turn.Pushes = f.turn.Pushes[:0]
	do(&f.turn)
	if err := f.pool.Check(f.turn.Newest); err != nil {
		panic(err)
	}
	for _, s := range f.turn.Pushes {
		e := f.edges[s.Holder-1]
		f.message(f.trip, func() {
			e.h.ApplyPush(s)
			e.next()
		})
	}
}

// begin counts a request that begins, and ends it after a while.
func (f *fleet) begin(work clock.Nanos, end func()) {
	f.use++
	f.most = max(f.most, f.use)
	f.after(f.about(work), end)
}

func (f *fleet) end() {
	f.use--
	f.done++
}

// client acquires slots one after another, and retries after 50 ms when it is refused. It counts
// the acquired slots in got.
func (f *fleet) client(work clock.Nanos, got *int) {
	ok := false
	f.entry(func(t *share.Env) { ok = f.pool.Admit(t) })
	if !ok {
		f.after(50*milli, func() { f.client(work, got) })
		return
	}
	*got++
	f.begin(work, func() {
		f.end()
		f.entry(f.pool.Release)
		f.after(milli, func() { f.client(work, got) })
	})
}
