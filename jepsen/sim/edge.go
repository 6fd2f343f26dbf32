package sim

import (
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	sdk "github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/escrow"
)

// An edge is an application process that uses the SDK. The SDK decides its requests and builds its
// exchanges. The simulation supplies the requests, the clock, the timers and the network.
type edge struct {
	w    *world
	id   int
	life uint64 // life counts the processes that have run as this edge.
	mono oscillator

	sdk      *sdk.Edge
	steps    embedded.Steps
	accounts []*account // The first regular of them are for its regular keys, and the rest for users.
	regular  int

	inFlight *exchange
	wakeAt   time.Duration // wakeAt is when the SDK's timer fires, or 0 if it is not set.
	target   int           // target is the node that receives the next exchange.
	fails    int           // fails counts consecutive exchanges without a response.

	cut         uint8 // cut has a bit for each node that the edge cannot reach.
	pausedUntil time.Duration
	quietUntil  time.Duration // No requests arrive before quietUntil.
	lastReplyAt time.Duration // lastReplyAt is when an exchange last succeeded.
	troubledAt  time.Duration // troubledAt is when an exchange or a notice last failed or was slow.
	// replacedUntil is when the SDK resumes its exchanges after it lost its name twice to delayed
	// requests of earlier incarnations. See escrow.Holder.NextReclaimAt.
	replacedUntil time.Duration
}

// An account is a budget that an edge uses.
type account struct {
	budget
	replyIndex uint64 // replyIndex is the log index of the latest response that the SDK accepted.
	denials    []denial
}

func newEdge(w *world, id int) *edge {
	e := &edge{w: w, id: id}
	e.boot()
	return e
}

func (e *edge) name() string { return "edge-" + strconv.Itoa(e.id) }

// boot begins a new process, which knows nothing of the one before.
func (e *edge) boot() {
	w := e.w
	e.life++
	e.mono = w.newOscillator()
	e.mono.base -= 5e14 // every other clock shows less than 0
	e.inFlight, e.wakeAt, e.fails, e.replacedUntil = nil, 0, 0, 0
	e.target = w.rnd.IntN(replicas)
	e.accounts = nil
	n := 1 + w.rnd.IntN(w.cfg.keysEach)
	shared := w.cfg.keys[:w.cfg.firstUser]
	at := w.rnd.IntN(len(shared))
	if w.rnd.IntN(3) == 0 {
		at = 0 // a budget that very many share
	}
	e.regular = min(n, len(shared))
	for i := range e.regular {
		e.accounts = append(e.accounts, &account{budget: shared[(at+i)%len(shared)]})
	}
	if err := e.openSDK(); err != nil {
		w.fail("edge %d: %v", e.id, err)
		return
	}
	w.record("boot", e.id, int64(e.steps.Holder().Incarnation), int64(at), int64(n))
	e.after(w.gap(w.cfg.beat), e.generateLoad)
}

// openSDK creates the SDK's edge for a new process. A third of the processes request fixed batches,
// and the others let the SDK forecast their demand.
func (e *edge) openSDK() (err error) {
	w := e.w
	cfg := sdk.DefaultConfig()
	cfg.EdgeID, cfg.Logger = e.name(), slog.New(slog.DiscardHandler)
	cfg.AttemptTimeout, cfg.IdleAfter = w.cfg.timeout, w.cfg.idleAfter
	cfg.Rates = clock.Rates{} // The SDK must learn the cluster's rates from the responses.
	cfg.Monotonic = func() clock.Nanos { return w.reading(&e.mono) }
	cfg.OnAdmit = func(policy, key string, n int64, window escrow.Window, _ clock.Nanos) {
		w.oracle.admit(e, e.account(policy, key), window, escrow.Credits(n))
	}
	e.sdk, e.steps, err = embedded.Edge.NewSteps(cfg, w.id())
	if err != nil || w.rnd.IntN(3) > 0 {
		return err
	}
	size := int64(1 + w.rnd.IntN(w.cfg.prefetch))
	batch := sdk.Batch{Size: size, LowWater: size / 4, ReturnIdle: pick(w.rnd, 0, w.cfg.idleAfter)}
	for _, a := range e.accounts {
		if err := e.sdk.Limiter(a.policy).SetBatch(batch); err != nil {
			return err
		}
	}
	return nil
}

// account returns the account of a budget, which must be one that the edge uses.
func (e *edge) account(policy, key string) *account {
	return e.accounts[slices.IndexFunc(e.accounts, func(a *account) bool { return a.policy == policy && a.key == key })]
}

// after schedules do in this life of the process, after the pause if it is paused.
func (e *edge) after(d time.Duration, do func()) {
	life := e.life
	e.w.after(d, func() { e.run(life, do) })
}

func (e *edge) run(life uint64, do func()) {
	switch {
	case e.life != life:
	case e.pausedUntil > e.w.now:
		e.w.after(e.pausedUntil-e.w.now, func() { e.run(life, do) })
	default:
		do()
	}
}

// generateLoad sends a few requests to the SDK, unless the application is idle, and schedules the next beat.
func (e *edge) generateLoad() {
	w := e.w
	if w.now >= e.quietUntil && w.rnd.IntN(100) == 0 {
		e.quietUntil = w.now + w.gap(8*time.Second)
	}
	if w.now >= e.quietUntil {
		a := e.accounts[w.rnd.IntN(e.regular)]
		for range 1 + w.rnd.IntN(3) {
			e.request(a, int64(1+w.rnd.IntN(w.cfg.demand)))
		}
		switch percent := w.rnd.IntN(100); {
		case percent == 0: // A request that needs much of the limit, or more than all of it.
			limit := int(w.policyOf(a.policy).Limit)
			e.check(a, int64(limit/2+w.rnd.IntN(limit/2+2)))
		case percent <= 20:
			e.check(e.userAccount(), 1)
		}
	}
	e.step()
	e.after(w.cfg.beat/2+w.gap(w.cfg.beat/2), e.generateLoad)
}

// userAccount returns the account of a random user, whose requests may arrive at any edge.
func (e *edge) userAccount() *account {
	users := e.w.cfg.keys[e.w.cfg.firstUser:]
	b := users[e.w.rnd.IntN(len(users))]
	if i := slices.IndexFunc(e.accounts, func(a *account) bool { return a.id == b.id }); i >= 0 {
		return e.accounts[i]
	}
	e.accounts = append(e.accounts, &account{budget: b})
	return e.accounts[len(e.accounts)-1]
}

// request asks the SDK to admit n units. Half of the requests go to the owner if the edge has no
// credits. The oracle learns of every admission through OnAdmit or from the log.
func (e *edge) request(a *account, n int64) {
	if e.w.rnd.IntN(2) == 0 {
		_, _ = e.sdk.Limiter(a.policy).TryAllow(a.key, n)
	} else {
		e.check(a, n)
	}
}

// requestNearDeadline requests a credit just before the deadline of a lease, which is
// where a wrong deadline shows.
func (e *edge) requestNearDeadline(a *account, deadline clock.Nanos) {
	before := time.Duration(e.w.rnd.Int64N(int64(2 * time.Millisecond)))
	if e.w.rnd.IntN(2) == 0 {
		before = time.Microsecond
	}
	at := e.mono.when(deadline) - before
	if at <= e.w.now {
		return
	}
	e.after(at-e.w.now, func() {
		e.request(a, 1)
		e.step()
	})
}

// step runs one iteration of the SDK's loop: it sends the next exchange, or sets the timer.
func (e *edge) step() {
	if e.inFlight != nil {
		return
	}
	req, idle := e.steps.Next()
	if req != nil {
		e.send(req)
		return
	}
	w := e.w
	at := max(w.now, e.mono.when(w.reading(&e.mono)+clock.Nanos(idle))) + time.Microsecond
	if e.wakeAt != 0 && e.wakeAt <= at {
		return // The earlier timer sets a new one when it fires.
	}
	e.wakeAt = at
	e.after(at-w.now, func() {
		if e.wakeAt == at {
			e.wakeAt = 0
			e.step()
		}
	})
}

// refresh makes the SDK start an exchange even if it needs no credits.
func (e *edge) refresh() {
	embedded.Edge.Refresh(e.sdk)
	e.step()
}
