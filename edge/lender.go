package edge

import (
	"context"
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
)

// A Lender is an edge that admits nothing itself. It draws credits for others, who cannot talk to the
// cluster: a node has one for its Envoys. It keeps no stock, so its callers decide when to ask and for how much.
// Safe for concurrent use.
type Lender struct{ edge *Edge }

// NewLender starts a lender, which asks for nothing before the first Draw. cfg must have an Exchange. Call Close at the end.
func NewLender(cfg Config) (*Lender, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.Exchange == nil {
		return nil, errors.New("a lender needs Config.Exchange")
	}
	e := newEdge(cfg)
	e.lends, e.hello = true, false
	e.start()
	return &Lender{e}, nil
}

// Close ends the lender. Loans that are not settled stay counted until their windows end.
func (l *Lender) Close() { l.edge.Abandon() }

// An Order asks for credits of one budget.
type Order struct {
	Policy, Key string // the key as escrow.KeyOf returns it
	Want        int64  // in [1, 2^40]
	Expect      int64  // what all borrowers of this lender need in a whole window; 0 if that is not known
}

const maxOrder = 1 << 40 // so that their sum cannot overflow

// A Loan is the answer to an Order. Its instants are readings of Config.Monotonic.
type Loan struct {
	Err error // why there is no answer; then all else is zero

	Credits int64       // from 0 to what was wanted
	Until   clock.Nanos // they must not be spent from then on
	Drift   clock.PPM   // by how much the cluster assumes that a clock may be slow
	Tab     Tab         // where they are settled

	Window      escrow.Window
	Ends        clock.Nanos // when the window has ended, about
	Limit, Left int64       // of the budget, as in a Decision
	Others      int64       // what other holders expect to need in a whole window
	Holders     int64       // with this one
}

// A Tab records which lent credits of one budget and window were used or repaid. A loan may be settled
// in several calls. Use and Repay together must not exceed the Credits of the caller's loans with an
// equal Tab. Credits that are never settled stay counted.
type Tab struct {
	key   *Key
	lease *escrow.Lease
}

// Use says that n credits were spent. The cluster hears it with the next order.
func (t Tab) Use(n int64) {
	if n > 0 {
		t.lease.Commit(escrow.Credits(n))
	}
}

// Repay says that n credits were not spent and never will be. They go back to the cluster.
func (t Tab) Repay(n int64) {
	if n > 0 {
		t.lease.PutBack(escrow.Credits(n))
		t.key.kick()
	}
}

// Draw asks the cluster, and returns a loan for each order. It waits until ctx ends, but not for longer than
// Config.Patience and one AttemptTimeout.
func (l *Lender) Draw(ctx context.Context, orders []Order) []Loan {
	e := l.edge
	ctx, cancel := context.WithTimeoutCause(ctx, e.cfg.Patience+e.cfg.AttemptTimeout, errWaited)
	defer cancel()
	loans, keys, waiters := make([]Loan, len(orders)), make([]*Key, len(orders)), make([]*waiter, len(orders))
	e.mu.Lock() // also so that one exchange takes all orders
	for i := range orders {
		keys[i], waiters[i], loans[i].Err = e.place(&orders[i])
	}
	e.mu.Unlock()
	for i, k := range keys {
		if k != nil {
			loans[i] = e.lend(k, waiters[i].n, k.wait(ctx, waiters[i]))
		}
	}
	return loans
}

// place queues an order. Call it with mu held.
func (e *Edge) place(o *Order) (*Key, *waiter, error) {
	limiter, n := e.Limiter(o.Policy), min(max(o.Want, 1), maxOrder)
	for {
		k, err := limiter.Key(o.Key)
		if err != nil {
			return nil, nil, err
		}
		if k.lent == nil {
			k.lent = new(lending)
		}
		k.lent.expect = min(o.Expect, int64(escrow.MaxCredits))
		if w := k.join(escrow.Credits(n)); w != nil { // else the key was forgotten in this moment
			k.lent.ordered += w.n
			return k, w, nil
		}
	}
}

// A lending is what a Lender knows of a key beside its account.
type lending struct {
	ordered         escrow.Credits // and not taken yet, also if the answer has come
	expect, told    int64          // by the newest order, and in the newest ask
	others, holders int64          // by the newest answer
}

// lend ends an order for n credits, whose wait has ended with err.
func (e *Edge) lend(k *Key, n escrow.Credits, err error) Loan {
	e.mu.Lock()
	defer e.mu.Unlock()
	a, l, now := k.newest.Load(), k.lease.Load(), e.now()
	k.lent.ordered -= n
	switch {
	case err != nil:
		return Loan{Err: err}
	case a != nil && a.err != nil:
		return Loan{Err: a.err}
	case a == nil || l == nil: // the session has ended meanwhile
		return Loan{Err: ErrUnavailable}
	}
	loan := Loan{
		Tab: Tab{k, l}, Drift: e.rates.Drift, Window: escrow.Window{Start: l.Window().Start, End: a.end}, Ends: a.rollAt + e.origin,
		Limit: int64(a.limit), Left: k.left.Load(), Others: k.lent.others, Holders: k.lent.holders,
	}
	if n = min(n, l.Left()); n > 0 {
		if _, ok := l.Hold(now, n); ok {
			loan.Credits, loan.Until = int64(n), l.Deadline()+e.origin
		}
	}
	return loan
}

// askToLend returns the ask of a Lender, and what it expects.
func (k *Key) askToLend(l *escrow.Lease, now clock.Nanos) (escrow.Ask, int64) {
	h, need := l.Holding(), min(k.lent.ordered, escrow.MaxCredits)
	if need > 0 && now < k.rollAt { // NB: a new window would grant what was lent of the old one on top
		need = min(need+l.Taken()-h.Used, escrow.MaxCredits)
	}
	k.lent.told = k.lent.expect
	return h.Ask(need, need), k.lent.told
}

// lendersKeep is how long a Lender keeps credits that nobody has taken.
const lendersKeep = clock.Nanos(50 * time.Millisecond)

// enterLent is enter for a Lender.
func (e *Edge) enterLent(k *Key, l *escrow.Lease, now clock.Nanos) {
	if l.Left() > 0 && now < k.rollAt {
		e.due.set(k, now+lendersKeep)
	} else {
		e.due.drop(k)
	}
}

// reviewLent is review for a Lender.
func (e *Edge) reviewLent(k *Key, l *escrow.Lease) {
	if l.Return(l.Left()) > 0 {
		e.askAbout(k, true)
	}
}
