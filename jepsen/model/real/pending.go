package real

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Pending: edges lease the units of a strategy without fixed windows, beside strict checks,
// reservations and resets. Under fixedWindow, the engine has everything but the edges.
//
// The engine has two limiters of its own. One replays each admission at its real instant, and must
// admit it. The other is charged as the rule for pending units prescribes, and must agree with
// every decision (G8).
var pendingUnits = engine{
	name: "pending",
	kinds: []kind{
		{"return pending", "% returns 1"},
		{"check beside pending", "check by choice #"},
		{"reserve", "reserve by choice #"},
		{"use a reservation", "use 1 of reservation #"},
		{"settle", "settle reservation #"},
		{"settle above", "settle reservation # above its estimate"},
		changeKeyKind,
	},
	newState: func(s *state) engineState {
		return &pending{plain: plain{s}, holders: make([]pendingHolder, s.w.Clients)}
	},
	rules: pendingRules,
}

const (
	returnPending = firstOwn + iota
	checkBesidePending
	reserve
	useReservation
	settle
	settleAbove
	resetPendingKey
)

type pending struct {
	plain
	// The key's records in the state machine; see fsm.Image.
	rateState, encoded []byte
	budget             fsm.BudgetImage

	// The records name the holders, so edges cannot be permuted, and are all serialized together.
	holders      []pendingHolder
	reservations []reservation

	exchangesLeft, returnsLeft int
	// replayed has all admissions, on the clock of fastestTime. charged has the settled units, on
	// the cluster clock.
	replayed, charged centralLimiter
	// stepped is the sum of all clock steps.
	stepped clock.Millis
	// inexact is true once charged no longer determines the decisions.
	inexact bool
}

// A pendingHolder is an edge. One that crashes is like one that does nothing from then on.
type pendingHolder struct {
	fast bool
	// sentSeq numbers the edge's latest request, and servedSeq is the highest number in the state machine.
	sentSeq, servedSeq uint64
	lease              lease
	link[termRequest, termResponse]

	// The world's own account of the holder's term. All are zero if the holder has none.
	start, expiresAt clock.Millis
	account          escrow.Allotment
}

type termRequest struct {
	escrow.LeaseRequest
	seq  uint64
	sent int // tick
}

type termResponse struct {
	start, ttl clock.Millis
	granted    escrow.Credits
	sent       int // the tick of the request
}

func (r *pending) begin() {
	r.exchangesLeft, r.returnsLeft, r.inexact = r.w.Exchanges, r.w.Returns, r.w.Strategy == strategy.SlidingWindow || r.w.replayOnly
	for i := range r.holders {
		r.holders[i].fast = r.fast[i]
	}
}

func (r *pending) hasWindows() bool { return r.w.Strategy == strategy.FixedWindow }

func (r *pending) policy(limit int, length clock.Millis) policy.Policy {
	if r.hasWindows() {
		p := window(limit, length)
		p.Strategy = policy.FixedWindow
		return p
	}
	return ratePolicy(r.w.Strategy, limit, length)
}

// changes reports false, because the world's limiters have a constant limit.
func (r *pending) changes(change) bool { return false }

// fastestTime returns the real time, measured by the fastest cluster clock that Lemma 1 allows.
func (r *pending) fastestTime() clock.Millis {
	elapsed := int64(r.w.reading(true, r.tick)) / million * (million + int64(r.w.Slew))
	return clock.Millis((elapsed+million-1)/million) + r.stepped
}

// admissionTime returns the instant at which an admission is replayed. Windows are those of the
// cluster clock.
func (r *pending) admissionTime() clock.Millis {
	if r.hasWindows() {
		return r.rel(r.now)
	}
	return r.fastestTime()
}

// admit replays an admission of n units.
func (r *pending) admit(n escrow.Credits) error {
	at := r.admissionTime()
	if !r.replayed.fits(r.w, at, n) {
		return fmt.Errorf("Replay: a central limiter denies the %d admitted at %d", n, at)
	}
	r.replayed.charge(r.w, at, n)
	return nil
}

func (r *pending) actions(dst []model.Action) []model.Action {
	for i := range r.holders {
		h := &r.holders[i]
		for k := range r.w.Wants {
			if r.exchangesLeft > 0 {
				dst = choice{process: i, place: k}.sending(dst, call, len(h.requests), r.w.Requests, false)
			}
		}
		if h.lease.Unspent() > 0 && r.tick < h.lease.until {
			dst = append(dst, by(spend, i))
		}
		if h.lease.Unspent() > 0 && r.returnsLeft > 0 {
			dst = append(dst, by(returnPending, i))
		}
		dst = h.arrivals(dst, r.state, i, func(int) bool { return true })
	}
	dst = r.reservationActions(dst)
	if r.canFinishBatch() {
		for k := range r.w.Debits {
			dst = append(dst, choice{place: k}.of(checkBesidePending))
		}
	}
	return r.keyActions(dst, resetPendingKey)
}

func (r *pending) do(kind uint8, c choice) error {
	switch h := &r.holders[c.process]; kind {
	case call:
		want := escrow.Credits(r.w.Wants[c.place])
		r.exchangesLeft--
		h.sentSeq++
		h.send(termRequest{h.lease.Request(want, want), h.sentSeq, r.tick}, c)
	case serve:
		return r.serve(c)
	case receive:
		a := h.receive(c)
		if r.w.Rule == PendingLateReading {
			a.sent = r.tick
		}
		resp := escrow.LeaseResponse{Window: escrow.Window{Start: a.start}, Granted: a.granted, TTL: a.ttl}
		r.store(h, r.wake(h).Apply(resp, r.w.reading(h.fast, a.sent), r.w.rates()))
	case spend:
		l := r.wake(h)
		if !l.Spend(r.w.reading(h.fast, r.tick), 1) {
			return fmt.Errorf("the lease %+v admits nothing", h.lease)
		}
		r.store(h, l)
		return r.admit(1)
	case returnPending:
		l := r.wake(h)
		l.Return(1)
		r.store(h, l)
		r.returnsLeft--
	case checkBesidePending:
		return r.checkStrictly(escrow.Credits(r.w.Debits[c.place]))
	case reserve:
		return r.reserve(escrow.Credits(r.w.Debits[c.place]))
	case useReservation:
		r.reservations[c.place].cost++
		return r.admit(1)
	case settle, settleAbove:
		return r.settle(&r.reservations[c.place], kind == settleAbove)
	case resetPendingKey:
		return r.reset(r.keyOptions[c.place])
	}
	return nil
}

// wake returns the edge's real lease, or nil before its first response.
func (r *pending) wake(h *pendingHolder) *escrow.Lease {
	if h.lease.Window.Start == 0 {
		return nil
	}
	return escrow.NewLease(h.lease.Holding, r.w.reading(h.fast, h.lease.until))
}

// store takes over what became of the real lease. l is nil if a response belonged to an earlier term.
func (r *pending) store(h *pendingHolder, l *escrow.Lease) {
	if l == nil {
		return
	}
	h.lease = lease{Holding: l.Holding()}
	for h.lease.until <= r.last && !l.Expired(r.w.reading(h.fast, h.lease.until)) {
		h.lease.until++
	}
}

// serve applies a lease request, and enters it in the world's account.
func (r *pending) serve(c choice) error {
	h := &r.holders[c.process]
	q := h.arrive(c)
	res, err := r.propose(&fsm.Exchange{
		EdgeID: edgeIDs[c.process], Incarnation: 1, Session: escrow.HolderID(c.process + 1), Seq: q.seq,
		Leases: []fsm.LeaseRequest{{
			Policy: policyName, Key: budgetKey, Window: q.Window, Used: q.Used, Returned: q.Returned, Need: q.Need, Want: q.Want,
		}},
	})
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("Exchange: %w", err)
	}
	a := &res.Leases[0]
	if a.Err != nil {
		return fmt.Errorf("the request %+v of a correct edge is refused: %w", q, a.Err)
	}
	h.reply(termResponse{a.Window.Start, a.TTL, a.Granted, q.sent}, c)
	if q.Window == h.start {
		r.charged.charge(r.w, r.rel(r.now), max(0, q.Used-h.account.Used))
		h.account.Used, h.account.Returned = max(h.account.Used, q.Used), max(h.account.Returned, q.Returned)
	}
	more := a.Granted - h.account.Granted
	if !r.inexact && (more < 0 || more > 0 && !r.charged.fits(r.w, r.rel(r.now), r.pendingUnits()+more)) {
		return fmt.Errorf("Pending: a grant changes by %d while %d units are pending", more, r.pendingUnits())
	}
	h.account.Granted = a.Granted
	if a.Granted > h.account.Returned && a.TTL > 0 {
		h.start, h.expiresAt = a.Window.Start, r.now+a.TTL+clock.Resolution
	}
	return nil
}

// pendingUnits returns the units that count against the limit now, and are not charged yet.
func (r *pending) pendingUnits() (n escrow.Credits) {
	for i := range r.holders {
		n += r.holders[i].account.Unspent()
	}
	for i := range r.reservations {
		if x := &r.reservations[i]; x.expiresAt != 0 && r.countsNow(x) {
			n += x.estimate
		}
	}
	return n
}

// checkDecision compares the decision of a check or a reservation with the world's account.
func (r *pending) checkDecision(d strategy.Decision, cost escrow.Credits) error {
	now, units := r.rel(r.now), r.pendingUnits()
	if !d.Allowed && r.w.Strategy == strategy.TokenBucket {
		now -= clock.Resolution // The contract's bucket adds floats, so a token can be complete 1 ms late.
	}
	isFalseLimit := d.Reason == strategy.ReasonLimit && r.charged.fits(r.w, now, cost)
	if !r.inexact && (d.Allowed != r.charged.fits(r.w, now, units+cost) || isFalseLimit) {
		return fmt.Errorf("G8: a cost of %d is decided %+v, with %d units pending and the charges %+v", cost, d, units, r.charged)
	}
	return nil
}

func (r *pending) checkStrictly(cost escrow.Credits) error {
	res, err := r.propose(fsm.NewCheck(policyName, int64(cost), budgetKey))
	if err := cmp.Or(err, res.Err); err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	if err := r.checkDecision(res.Decisions[0], cost); err != nil || !res.Decisions[0].Allowed {
		return err
	}
	r.charged.charge(r.w, r.rel(r.now), cost)
	return r.admit(cost)
}

// reset resets the key, which forgives all earlier admissions.
func (r *pending) reset(a keyAction) error {
	res, err := r.changeKey(a)
	if err := cmp.Or(err, res.Err); err != nil || res.Wait != nil {
		return err
	}
	r.replayed, r.charged = centralLimiter{}, centralLimiter{}
	if r.hasWindows() {
		r.inexact = r.inexact || r.pendingUnits() > 0
		for i := range r.reservations { // In a window, a reservation counts as admitted when it is made.
			x := &r.reservations[i]
			x.until, x.forgiven = 0, x.forgiven || x.expired && !x.settled
		}
	}
	return nil
}

// applied charges what has expired before an entry, in the order of the expiries, and follows a clock step.
func (r *pending) applied(e *entry) error {
	stamp := max(r.was.now, e.stamp)
	for more := true; more; {
		more = r.expireFirst(stamp)
	}
	step := r.now - stamp
	r.stepped += step
	for i := range r.holders {
		if h := &r.holders[i]; h.expiresAt != 0 {
			h.expiresAt += step
		}
	}
	for i := range r.reservations {
		if x := &r.reservations[i]; x.expiresAt != 0 {
			x.expiresAt += step
		}
	}
	return nil
}

// expireFirst ends the lease or the reservation that expires first, and reports whether one was due at now.
func (r *pending) expireFirst(now clock.Millis) bool {
	var expire func()
	for i := range r.holders {
		if h := &r.holders[i]; h.expiresAt != 0 && h.expiresAt <= now {
			now, expire = h.expiresAt, func() {
				r.charged.charge(r.w, r.rel(h.expiresAt), h.account.Unspent())
				h.start, h.expiresAt, h.account = 0, 0, escrow.Allotment{}
			}
		}
	}
	for i := range r.reservations {
		if x := &r.reservations[i]; x.expiresAt != 0 && x.expiresAt <= now {
			now, expire = x.expiresAt, func() {
				x.expired = true
				r.endReservation(x, x.expiresAt, x.estimate)
			}
		}
	}
	if expire != nil {
		expire()
	}
	return expire != nil
}

func (r *pending) show(img *fsm.Image) {
	img.Index, img.Encoded = uint64(len(r.reservations)), append(img.Encoded[:0], r.encoded...) // The index numbers a new reservation.
	img.Edges = sized(img.Edges, len(r.holders))
	for i := range r.holders {
		img.Edges[i] = fsm.EdgeImage{
			ID: edgeIDs[i], Exists: true, Incarnation: 1, Holder: escrow.HolderID(i + 1), Seq: r.holders[i].servedSeq, LastSeenAt: r.now,
		}
	}
	if r.hasWindows() {
		r.budget.PolicyID, r.budget.Key = policyID, budgetKey
		img.Budgets = append(img.Budgets[:0], r.budget)
		return
	}
	showRateState(img, r.rateState)
}

func (r *pending) take(img *fsm.Image) error {
	r.encoded = append(r.encoded[:0], img.Encoded...)
	for i := range r.holders {
		r.holders[i].servedSeq = img.Edges[i].Seq
	}
	if !r.hasWindows() {
		r.rateState = append(r.rateState[:0], img.RateStates[0].State...)
		return nil
	}
	b := &img.Budgets[0] // Without holders, the other fields affect no decision.
	r.budget = fsm.BudgetImage{Exists: b.Exists, BudgetState: fsm.BudgetState{
		Window: b.Window, Capacity: b.Capacity, Peak: b.Peak, MaxLeaseTTL: b.MaxLeaseTTL, Taken: b.Taken, Debt: b.Debt,
		Adjustments: b.Adjustments,
	}}
	return nil
}

func (r *pending) normalise() {
	r.replayed.forgetBefore(r.w, r.admissionTime())
	r.charged.forgetBefore(r.w, r.rel(r.now))
	if r.inexact {
		r.charged = centralLimiter{}
	}
	for i := range r.holders {
		if l := &r.holders[i].lease; l.until <= r.tick {
			l.until = 0
		}
	}
	for i := range r.reservations {
		if x := &r.reservations[i]; x.until <= r.tick {
			x.until = 0
		}
	}
}

func (r *pending) serialize(f *codec) {
	f.bytes(&r.rateState)
	f.bytes(&r.encoded)
	if b := &r.budget; r.hasWindows() {
		f.bits(&b.Exists)
		nums(f, &b.Window.Start, &b.Window.End, &b.MaxLeaseTTL)
		nums(f, &b.Capacity, &b.Peak, &b.Taken, &b.Debt, &b.ToppedUp, &b.Forgiven)
	}
	nums(f, &r.exchangesLeft, &r.returnsLeft)
	num(f, &r.stepped)
	f.bits(&r.inexact)
	r.replayed.serialize(f)
	r.charged.serialize(f)
	list(f, &r.reservations, (*reservation).serialize)
	for i := range r.holders {
		r.holders[i].serialize(f)
	}
}

func (h *pendingHolder) serialize(f *codec) {
	f.bits(&h.fast)
	nums(f, &h.sentSeq, &h.servedSeq)
	nums(f, &h.lease.Window.Start, &h.start, &h.expiresAt)
	nums(f, &h.lease.Granted, &h.lease.Used, &h.lease.Returned, &h.account.Granted, &h.account.Used, &h.account.Returned)
	num(f, &h.lease.until)
	list(f, &h.requests, func(q *termRequest, f *codec) {
		num(f, &q.Window)
		nums(f, &q.Used, &q.Returned, &q.Need, &q.Want)
		num(f, &q.seq)
		num(f, &q.sent)
	})
	list(f, &h.responses, func(a *termResponse, f *codec) {
		nums(f, &a.start, &a.ttl)
		num(f, &a.granted)
		num(f, &a.sent)
	})
}

func (r *pending) serializeStored(*codec, int) {}
func (r *pending) serializeClient(*codec, int) {}
func (r *pending) check() error                { return nil }
func (r *pending) sweepable() bool             { return false }
func (r *pending) counts() counts              { return counts{out: int(r.pendingUnits())} }

func (r *pending) describe(b *strings.Builder) {
	fmt.Fprintf(b, " pending=%d", r.pendingUnits())
	for i, x := range r.reservations {
		fmt.Fprintf(b, " #%d(%d of %d%s)", i+1, x.cost, x.estimate, r.before(x.until))
	}
}

func (r *pending) describeClient(b *strings.Builder, i int) {
	h := &r.holders[i]
	if h.start != 0 {
		fmt.Fprintf(b, " has %s until %d,", describe(h.account), r.rel(h.expiresAt))
	}
	if h.lease.Granted > 0 {
		fmt.Fprintf(b, " counts %s%s", describe(h.lease.Allotment), r.before(h.lease.until))
	}
	for _, q := range h.requests {
		fmt.Fprintf(b, " ?(t=%d used %d want %d)", q.sent, q.Used, q.Want)
	}
	for _, a := range h.responses {
		fmt.Fprintf(b, " !(%d for %d ms from t=%d)", a.granted, a.ttl, a.sent)
	}
}

// PendingLateReading is LateReading for a lease of pending units.
const PendingLateReading Rule = "pending-late-reading"

func pendingRules() []Refutation {
	w := Pending()
	w.Clients, w.Exchanges, w.Windows, w.Returns, w.Any = 1, 1, 2, 0, 0
	return []Refutation{{PendingLateReading, w, 9, "Replay: a central limiter denies"}}
}
