package fsm

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
)

// The model of then is one key under the allowances a and b, which draw on one balance. It states the rules without ledgers, and
// checks what they are meant to achieve. The machine must agree with it after every operation.

// An allowanceWindow is one window of an allowance.
type allowanceWindow struct {
	end   clock.Millis
	limit int64
	// own is what the limit has paid, and paid what the balance has paid, of which it can get back returnable. They include the
	// open estimates, whose sum is reserved.
	own, paid, returnable, reserved int64
	// forgiven is what resets and refunds have given back.
	forgiven int64

	// Only the properties need the lowest limit that the window has had, the sum of its final costs, and whether it may keep credits
	// although its limit has room. That is so after a reset, and after a correction that has followed a higher limit.
	lowest, final int64
	isExcused     bool
}

func (w *allowanceWindow) room() int64 { return max(0, w.limit-w.own) }

// An allowanceHold has the same estimate in each of its windows.
type allowanceHold struct {
	id        string
	windows   []*allowanceWindow
	estimate  int64
	expiresAt clock.Millis
	// forgivenAtExpiry is nil until the reservation expires.
	forgivenAtExpiry []int64
}

type creditsModel struct {
	t *rapid.T
	j changeJournal

	balance, bought int64
	windows         map[string][]*allowanceWindow // of each allowance, oldest first
	reservations    []*allowanceHold
}

func (m *creditsModel) current(name string) *allowanceWindow {
	return m.windows[name][len(m.windows[name])-1]
}

// unsettled returns the sum of the estimates in w that can still be settled, whether or not they have expired.
func (m *creditsModel) unsettled(w *allowanceWindow) (sum int64) {
	for _, r := range m.reservations {
		if slices.Contains(r.windows, w) {
			sum += r.estimate
		}
	}
	return sum
}

// pay counts a cost in a window, and returns how much of it the balance has paid.
func (m *creditsModel) pay(w *allowanceWindow, cost int64) int64 {
	own := min(cost, w.room())
	if m.bought == 0 { // A key without a balance keeps its debt in the window.
		own = cost
	}
	if own > 0 {
		w.returnable = min(w.returnable, m.unsettled(w))
	}
	w.own += own
	m.draw(w, cost-own)
	return cost - own
}

func (m *creditsModel) draw(w *allowanceWindow, n int64) {
	w.returnable, w.paid, m.balance = w.returnable+n, w.paid+n, m.balance-n
}

// giveBack takes n units off a window, and returns how many of them the balance gets.
func (m *creditsModel) giveBack(w *allowanceWindow, n int64) int64 {
	credits := min(n, w.returnable)
	m.draw(w, -credits)
	w.own -= n - credits
	return credits
}

// lowerFinal is like giveBack for units that are no estimates.
func (m *creditsModel) lowerFinal(w *allowanceWindow, n int64) int64 {
	credits := m.giveBack(w, n)
	w.final, w.isExcused = w.final-n, w.isExcused || w.paid > w.returnable
	return credits
}

func (m *creditsModel) apply(c Command) Result {
	res := m.j.apply(c).Results[0]
	if res.Err != nil {
		m.t.Fatalf("%+v: %v", c, res.Err)
	}
	return res
}

func (m *creditsModel) want(what string, got, want any) {
	if got != want {
		m.t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// charge checks or, if ttl is not 0, reserves a cost under each of the allowances.
func (m *creditsModel) charge(names []string, cost int64, ttl clock.Millis) {
	c, needed, r := &Charge{}, int64(0), &allowanceHold{estimate: cost, expiresAt: m.j.now + ttl}
	for _, name := range names {
		c.Parts = append(c.Parts, Part{Policy: name, Key: "k", Cost: cost, Estimate: ttl != 0})
		needed, r.windows = needed+max(0, cost-m.current(name).room()), append(r.windows, m.current(name))
	}
	if ttl != 0 {
		c.Reservation = &ReservationTerms{TTL: ttl}
	}
	res, isAdmitted := m.apply(c), needed <= max(0, m.balance)
	m.want("admitted", c.Join(res.Decisions).Decision().Allowed, isAdmitted)
	for i, w := range r.windows {
		switch {
		case !isAdmitted:
			m.want("from the balance", res.Decisions[i].FromBalance, int64(0))
		case ttl != 0:
			m.want("from the balance", res.Decisions[i].FromBalance, m.pay(w, cost))
			w.reserved += cost
		default:
			m.want("from the balance", res.Decisions[i].FromBalance, m.pay(w, cost))
			w.final += cost
		}
	}
	for i, w := range r.windows {
		m.want("remaining", res.Decisions[i].Remaining, w.room()+max(0, m.balance))
	}
	if isAdmitted && ttl != 0 {
		r.id, m.reservations = res.Reservation.ID, append(m.reservations, r)
	}
}

// debit counts a cost that was incurred or, if isCrossing is true, that needs only one unit to be left.
func (m *creditsModel) debit(name string, cost int64, isCrossing bool) {
	w := m.current(name)
	d := m.apply(&Charge{Parts: []Part{{Policy: name, Key: "k", Cost: cost, Crossing: isCrossing, Incurred: !isCrossing}}}).Decisions[0]
	if isCrossing && w.room()+max(0, m.balance) == 0 {
		cost = 0
	}
	m.want("from the balance", d.FromBalance, m.pay(w, cost))
	w.final += cost
}

func (m *creditsModel) settle(i int, cost int64) {
	r := m.reservations[i]
	m.reservations = slices.Delete(m.reservations, i, i+1)
	m.apply(&Settle{ID: r.id, Costs: []int64{cost}})
	for n, w := range r.windows {
		if r.forgivenAtExpiry == nil {
			w.reserved, w.final = w.reserved-r.estimate, w.final+min(cost, r.estimate)
			m.giveBack(w, max(0, r.estimate-cost))
		} else { // No unit is given back twice.
			m.lowerFinal(w, min(max(0, r.estimate-cost-(w.forgiven-r.forgivenAtExpiry[n])), w.own+w.returnable))
		}
		excess := max(0, cost-r.estimate)
		m.pay(w, excess)
		w.final += excess
	}
}

// refund refunds units of the window that has ended the given number of windows ago.
func (m *creditsModel) refund(name string, n int64, age int) {
	w := m.windows[name][max(0, len(m.windows[name])-1-age)]
	got := m.apply(&AdjustKey{Policy: name, Key: "k", Kind: Refund, Amount: n, ChargedAt: min(w.end-1, m.j.now)}).Adjusted
	n = max(0, min(n, w.own+w.returnable-w.reserved))
	w.forgiven += n
	m.want("refunded", int64(got.Amount), n)
	m.want("to the balance", int64(got.ToBalance), m.lowerFinal(w, n))
}

func (m *creditsModel) reset(name string) {
	m.apply(&AdjustKey{Policy: name, Key: "k", Kind: Reset})
	w := m.current(name)
	n := max(0, w.own-max(0, w.reserved-w.returnable))
	w.own, w.final, w.forgiven, w.isExcused = w.own-n, w.final-n, w.forgiven+n, true
}

func (m *creditsModel) topUp(n int64) {
	m.apply(&AdjustKey{Policy: "credits", Key: "k", Kind: TopUp, Amount: n})
	m.balance, m.bought = m.balance+n, m.bought+n
}

func (m *creditsModel) setLimit(name string, limit int64) {
	m.apply(&SetKeys{Policy: name, Changes: []KeyChange{{Key: "k", Fields: FieldPlan, Record: KeyRecord{Plan: fmt.Sprint("p", limit)}}}})
	w := m.current(name)
	w.limit, w.lowest = limit, min(w.lowest, limit)
}

// passUntil lets reservations expire and windows end.
func (m *creditsModel) passUntil(now clock.Millis) {
	m.j.now = now
	m.apply(Sweep{})
	for _, r := range m.reservations {
		if r.forgivenAtExpiry != nil || now < r.expiresAt {
			continue
		}
		for _, w := range r.windows {
			w.reserved, w.final, r.forgivenAtExpiry = w.reserved-r.estimate, w.final+r.estimate, append(r.forgivenAtExpiry, w.forgiven)
		}
	}
	m.reservations = slices.DeleteFunc(m.reservations, func(r *allowanceHold) bool { return now >= r.expiresAt+ReservationRetention })
	for name := range m.windows {
		if w := m.current(name); now >= w.end {
			m.windows[name] = append(m.windows[name], &allowanceWindow{end: w.end + dayMillis, limit: w.limit, lowest: w.limit})
		}
	}
}

// check checks the properties in the model, and that the machine has the same figures.
func (m *creditsModel) check() {
	var paid, reservedOfBalance int64
	for _, name := range slices.Sorted(maps.Keys(m.windows)) {
		s, err := m.j.m.Keys().Describe(name, "k", policy.Requested{}, m.j.now)
		m.want("error", err, nil)
		m.want("balance", int64(s.Balance), m.balance)
		m.want("remaining", int64(s.Remaining), m.current(name).room()+max(0, m.balance))
		shown := [][4]escrow.Credits{{s.Used, s.Drawn, s.Reserved, s.Forgiven}}
		for _, x := range []PreviousPeriod{s.Previous, s.BeforePrevious} {
			shown = append(shown, [4]escrow.Credits{x.Used, x.Drawn, x.Reserved, x.Forgiven})
		}
		for i, w := range m.windows[name] {
			m.want("units are conserved", w.own+w.paid, w.final+w.reserved)
			m.want("credits pay only beyond the allowance", w.isExcused || w.paid <= max(0, w.final+w.reserved-w.lowest), true)
			inBalance := min(w.reserved, w.returnable)
			paid, reservedOfBalance = paid+w.paid, reservedOfBalance+inBalance
			if age := len(m.windows[name]) - 1 - i; age < len(shown) {
				want := [4]int64{max(0, w.own-w.reserved+inBalance), w.paid - inBalance, w.reserved, w.forgiven}
				what := fmt.Sprintf("used, drawn, reserved and forgiven in window %d of %s", i, name)
				m.want(what, fmt.Sprint(shown[age]), fmt.Sprint(want))
			}
		}
	}
	m.want("money is conserved", m.bought-m.balance, paid)
	s, _ := m.j.m.Keys().Describe("credits", "k", policy.Requested{}, m.j.now)
	m.want("used and reserved credits", [2]int64{int64(s.Used), int64(s.Reserved)}, [2]int64{paid - reservedOfBalance, reservedOfBalance})
}

// step draws and executes one operation.
func (m *creditsModel) step() {
	name := rapid.SampledFrom([]string{"a", "a", "b"}).Draw(m.t, "policy")
	names := rapid.SampledFrom([][]string{{"a"}, {"a"}, {"b"}, {"a", "b"}}).Draw(m.t, "stack")
	n := rapid.SampledFrom([]int64{130, 60, 10, 30, 100}).Draw(m.t, "units")
	operations := []string{
		"top up", "check", "reserve", "settle", "refund", "debit", "limit", "end", "reserve", "settle", "wait", "reset", "restore",
	}
	switch rapid.SampledFrom(operations).Draw(m.t, "operation") {
	case "check":
		m.charge(names, n, 0)
	case "reserve":
		m.charge(names, n, rapid.SampledFrom([]clock.Millis{MaxReservationTTL, 1000}).Draw(m.t, "ttl"))
	case "debit":
		m.debit(name, n, rapid.Bool().Draw(m.t, "crossing"))
	case "settle":
		if len(m.reservations) > 0 {
			m.settle(rapid.IntRange(0, len(m.reservations)-1).Draw(m.t, "reservation"), rapid.SampledFrom([]int64{0, n}).Draw(m.t, "cost"))
		}
	case "refund":
		m.refund(name, n, rapid.SampledFrom([]int{0, 0, 1, 2}).Draw(m.t, "age"))
	case "reset":
		m.reset(name)
	case "top up":
		m.topUp(n)
	case "limit":
		m.setLimit(name, rapid.SampledFrom([]int64{200, 0, 50, 100}).Draw(m.t, "limit"))
	case "wait":
		m.passUntil(m.j.now + 1000)
	case "end": // A reservation can outlast a window only near its end.
		end := min(m.current("a").end, m.current("b").end)
		m.passUntil(map[bool]clock.Millis{true: end - 60_000, false: end}[end-m.j.now > oneHour])
	case "restore":
		m.j.reload()
	}
}

func TestThenAgreesWithItsModel(outer *testing.T) {
	const allowance = "limit: 100, period: day, then: credits, " +
		"plans: {p0: {limit: 0}, p50: {limit: 50}, p100: {limit: 100}, p200: {limit: 200}}"
	all := policiesOfFile(outer, "  credits: {"+prepaid+"}\n  a: {"+allowance+"}\n  b: {"+allowance+", plansFrom: b, timezone: '-00:01'}")
	property.Check(outer, func(t *rapid.T) {
		j, midnight := changeJournal{newJournal(outer, DefaultSettings(), all...)}, in2027(1, 15, 0)
		j.now = midnight - 60_000
		m := &creditsModel{t: t, j: j, windows: map[string][]*allowanceWindow{
			"a": {{end: midnight, limit: 100, lowest: 100}}, "b": {{end: midnight + 60_000, limit: 100, lowest: 100}},
		}}
		for range 50 {
			m.step()
			m.check()
		}
	})
}
