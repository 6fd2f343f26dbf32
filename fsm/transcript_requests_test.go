package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// policy parses the words that follow "put".
func (p *words) policy() policy.Policy {
	q := policy.Policy{Name: p.next()}
	p.rate(&q)
	for len(p.list) > 0 {
		switch w := p.next(); w {
		case "keys":
			q.MaxKeys = int(p.number())
		case "strict":
			q.NoDenialCache, q.ThrottleKit.Block = true, "twoTier"
		case "leased":
			q.Leasing, q.ThrottleKit.Block = policy.Leasing{ByNodes: true, Batch: 10}, "twoTier"
		case "federated":
			q.Leasing.ByNodes, q.FleetLeases = true, true
		case "plan":
			p.addSize(&q.Plans)
		case "pattern":
			p.addSize(&q.Patterns)
		case "block-for":
			q.BlockFor = clock.Millis(p.number())
		case "window":
			q.Windows = append(q.Windows, p.window())
			slices.SortFunc(q.Windows, func(a, b policy.Policy) int { return strings.Compare(a.Name, b.Name) })
		case "never-leases":
			q.Leasing.Never = true
		case "pool":
			if counter := p.next(); counter != q.Name {
				q.Counter = counter
			}
		case "then":
			q.Then = p.next()
		case "per-key":
			q.Concurrency.PerKey = true
		case "fair":
			q.Kind = policy.FairShare
		case "weighs": // adds a pattern with a weight
			q.Patterns.Set(p.next(), policy.Size{Weight: fair.Weight(p.number())})
		case "meter":
			q.Overdraft = true
		case "concurrency", "aimd":
			q.Kind, q.Concurrency = policy.Concurrency, concurrency.DefaultConfig()
			lowest, highest, _ := strings.Cut(p.next(), "..")
			q.Concurrency.MinLimit, _ = strconv.Atoi(lowest)
			q.Concurrency.MaxLimit, _ = strconv.Atoi(highest)
			q.Concurrency.InitialLimit = q.Concurrency.MinLimit
			if w == "aimd" {
				q.Concurrency.Algorithm = concurrency.AIMD
			}
		default:
			p.t.Fatalf("%q: unknown word %q", p.line, w)
		}
	}
	return q
}

// window parses NAME RATE [window-plan NAME SIZE].
func (p *words) window() policy.Policy {
	w := policy.Policy{Name: p.next()}
	p.rate(&w)
	if p.accept("window-plan") {
		p.addSize(&w.Plans)
	}
	return w
}

func (p *words) rate(q *policy.Policy) {
	double := func() float64 {
		w := p.next()
		x, err := strconv.ParseFloat(w, 64)
		if err != nil {
			p.t.Fatalf("%q: %v", p.line, err)
		}
		return x
	}
	switch p.list[0] {
	case "none":
		p.next()
		return
	case "gcra", "bucket", "sliding", "log":
	default:
		q.Limit = escrow.Credits(p.number())
		p.next() // per
		q.Strategy, q.Cadence = p.cadence()
		return
	}
	kind := p.next()
	r := &q.Rate
	if kind == "bucket" {
		r.Name, r.Burst = strategy.TokenBucket, double()
		p.next() // refill
		r.Limit, r.Period = double(), 1000
	} else {
		r.Limit = double()
		p.next() // per
		r.Period = double()
	}
	switch kind {
	case "gcra":
		p.next() // burst
		r.Name, r.Burst = strategy.GCRA, double()
	case "sliding":
		p.next() // buckets
		r.Name, r.Buckets = strategy.SlidingWindow, int(p.number())
	case "log":
		r.Name = strategy.SlidingWindowLog
	}
	q.Strategy = r.Name
}

func (p *words) request(word string) Command {
	switch word {
	case "check":
		name := p.next()
		cost, _ := strconv.ParseInt(strings.TrimSuffix(p.next(), ":"), 10, 64)
		var keys []string
		for _, k := range p.list {
			keys = append(keys, strings.TrimPrefix(k, "-"))
		}
		return NewCheck(name, cost, keys...)
	case "set", "topup", "refund", "reset":
		return p.keyCommand(word)
	case "reserve", "settle":
		return p.reservationCommand(word)
	case "consume":
		return incurred(p.request("stack").(*Charge).Parts)
	case "stack":
		c, needsAny := new(Charge), p.accept("any")
		for len(p.list) > 0 {
			name, key, _ := strings.Cut(p.next(), "/")
			c.Parts = append(c.Parts, Part{
				Policy: name, Key: key, Cost: p.number(), Requested: p.requested(), Alternative: p.accept("alternative") || needsAny,
				Incurred: p.accept("incurred"), Crossing: p.accept("crossing"), Shadow: p.accept("shadow"),
			})
		}
		return c
	case "release":
		return &Release{LeaseID: lease(p.next()), Dropped: len(p.list) > 0}
	case "heartbeat":
		c := &Heartbeat{}
		for _, l := range p.list {
			c.LeaseIDs = append(c.LeaseIDs, lease(l))
		}
		return c
	}
	name, key, _ := strings.Cut(p.next(), "/")
	n := p.number()
	switch word {
	case "fleet":
		return &FleetLease{Policy: name, Key: key, Wants: n}
	case "debit":
		return NewDebit(name, key, n)
	}
	c := &Admit{Policy: name, Key: key}
	binary.BigEndian.PutUint64(c.Nonce[8:], uint64(n))
	return c
}

// lease returns the lease id that a transcript writes as INDEX.POSITION/NONCE.
func lease(w string) string {
	var index, position, n uint64
	if k, _ := fmt.Sscanf(w, "%d.%d/%d", &index, &position, &n); k != 3 {
		return w
	}
	var nonce [16]byte
	binary.BigEndian.PutUint64(nonce[8:], n)
	return leaseID(index<<positionBits|position, nonce)
}

// shownLease reverses lease.
func shownLease(id string) string {
	fence, nonce, _ := strings.Cut(id, "-")
	f, ferr := strconv.ParseUint(fence, 16, 64)
	n, nerr := strconv.ParseUint(nonce, 16, 64)
	if w := fmt.Sprintf("%d.%d/%d", f>>positionBits, f&(1<<positionBits-1), n); ferr == nil && nerr == nil && lease(w) == id {
		return w
	}
	return id
}

// readOnlyQuery executes a peek or a forecast, which do not go through the log.
func readOnlyQuery(t testing.TB, m *Machine, line string) string {
	p := &words{t: t, line: line, list: strings.Fields(line)}
	word := p.next()
	name, key, _ := strings.Cut(p.next(), "/")
	cost, at := int64(0), clock.Millis(0)
	if word == "forecast" {
		cost = p.number()
	}
	if len(p.list) > 0 {
		p.next() // at
		at = clock.Millis(p.number())
	}
	before := m.Freeze().Digest()
	var got string
	if word == "peek" {
		d, err := m.Peek(name, key, policy.Requested{}, at)
		got = describeDecision(d)
		if err != nil {
			got = "refused: " + err.Error()
		}
	} else if f, err := m.Forecast(name, key, cost, policy.Requested{}, at); err != nil {
		got = "refused: " + err.Error()
	} else {
		got = fmt.Sprintf("%d now, more at %d, full at %d", f.SpendableNow, f.NextReplenishAt, f.FullAt)
	}
	if m.Freeze().Digest() != before {
		t.Fatalf("%q changed the state", line)
	}
	return got
}

func describeDecision(d strategy.Decision) string {
	s := "deny " + d.Reason.String()
	if d.Allowed {
		s = "allow"
	}
	s += fmt.Sprintf(", %d of %d left, reset %d", d.ContractRemaining(), d.Limit, d.ResetAt)
	if d.ContractRetryAfter() != 0 {
		s += fmt.Sprintf(", retry after %d", d.ContractRetryAfter())
	}
	if d.FromBalance != 0 {
		s += fmt.Sprintf(", %d from the balance", d.FromBalance)
	}
	if d.Overflow {
		s += ", beyond maxKeys"
	}
	return s
}

// describeRequest prints the response to a command for one of the ThrottleKit contract's unary
// calls.
func describeRequest(c Command, r Result) (lines []string) {
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	if o, ok := c.(*Idempotent); ok {
		c = o.Command
	}
	if r.First != nil {
		add("replayed from entry %d at %d:", r.First.Index, r.First.Now)
	}
	for i, d := range r.Decisions {
		name := ""
		if x, ok := c.(*Charge); ok && x.Operation == policy.Check {
			name = fmt.Sprintf("%q: ", x.Parts[i].Key)
		}
		add("%s%s", name, describeDecision(d))
	}
	lines = append(lines, describeKeyResult(&r)...)
	lines = append(lines, describeReservation(&r)...)
	if r.Wait != nil {
		add("waits for %d of %s/%s until %d", r.Wait.Cost, r.Wait.Policy, r.Wait.Key, r.Wait.Deadline)
	}
	if x := r.FleetGrant; x != nil {
		add("granted %d in %v, left %d of %d", x.Granted, x.Window, x.Left, x.Limit)
	}
	if a := r.Admission; a != nil {
		add("%s", describeDecision(a.Decision))
		if a.Axis != "" {
			add("denied by %s", a.Axis)
		}
		if a.LeaseID != "" {
			add("lease %s until %d", shownLease(a.LeaseID), a.ExpiresAt)
			if want, _, _ := strings.Cut(a.LeaseID, "-"); want != strconv.FormatUint(a.Fence, 16) {
				add("but fence %x", a.Fence)
			}
		}
	}
	if b := r.Beat; b != nil {
		list := func(ids []string) string {
			s := "none"
			for i, id := range ids {
				if i == 0 {
					s = ""
				}
				s += " " + shownLease(id)
			}
			return strings.TrimSpace(s)
		}
		add("live %s; reclaimed %s; next deadline %d", list(b.Live), list(b.Reclaimed), b.NextDeadline)
	}
	return lines
}

// describeStates prints the records other than budgets.
func describeStates(m *Machine) (lines []string) {
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	v := m.Freeze()
	names := v.policyNames()
	for k, c := range cow.Sorted(v.rates.states) {
		add("%s/%s used, until %d", names[c.policy], k[4:], c.removableAt())
	}
	for k, a := range cow.Sorted(v.fair.accounts) {
		x := a.Normalized()
		s := fmt.Sprintf("%s/%s has %d in window %d, its part is %d by weight %d",
			names[a.policy], k[4:], x.Credits, x.Window, x.Share, x.Weight)
		if x.Debt > 0 || x.NextDebt > 0 {
			s += fmt.Sprintf(", debt %d, then %d", x.Debt, x.NextDebt)
		}
		if x.Refused > 0 {
			s += fmt.Sprintf(", refused %d, %d at the end of the budget", x.Refused, x.Exhausted)
		}
		lines = append(lines, s)
	}
	for id, a := range cow.Sorted(v.idempotency.responses) {
		add("response %d until %d", id[0], a.expiresAt)
	}
	for k, s := range cow.Sorted(v.concurrency.slots) {
		id := leaseID(binary.BigEndian.Uint64([]byte(k)), s.nonce)
		add("%s slot %s from %d to %d, one of %d", names[s.limitID], shownLease(id), s.start, s.expiresAt, s.inflightAtStart)
	}
	return lines
}
