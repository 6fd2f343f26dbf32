package tree

import (
	"errors"
	"fmt"
	"slices"
	"sort"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// Homes configures a world in which the root may delegate the key to a region. In the zero value, no region asks for that.
type Homes struct {
	// Strategy is the first strategy of the policy: fixedWindow, gcra, tokenBucket, slidingWindowLog or leakyBucket.
	Strategy strategy.Name
	// StartsAtHome is true if the first region has asked for the key before the run.
	StartsAtHome bool
	// IsLong makes a tick last 35 minutes, so that a home reports the key, and returns it when it is idle. Otherwise a tick
	// lasts 66 s, a little longer than the root keeps a key that several sites use.
	IsLong bool
}

const (
	// A change of a limit switches between lowLimit and highLimit. A region asks for the key with the cost 1, so the root
	// delegates it under both.
	lowLimit, highLimit = fsm.MinDelegatedRequests, 2 * fsm.MinDelegatedRequests
	// smallCost is odd, so that halves must be rounded.
	smallCost = 3
	// leaseSize is more than half of lowLimit.
	leaseSize = 10
)

var strategies = []strategy.Name{strategy.FixedWindow, strategy.GCRA, strategy.TokenBucket, strategy.SlidingWindowLog, strategy.Leaky}

func (w *World) hasHomes() bool { return w.Homes.Strategy != "" }

func (w *World) validateHomes() error {
	charges := int(w.Checks) + int(w.Debits) + int(w.Attempts) + int(w.Leases) + int(w.Adjustments)
	switch {
	case !w.hasHomes():
		if charges > 0 || max(w.LimitChanges, w.Redefinitions, w.Destructions) > 0 || w.Homes != (Homes{}) {
			return errors.New("some of the events need a world with homes")
		}
	case !slices.Contains(strategies, w.Homes.Strategy) || w.Limit != lowLimit && w.Limit != highLimit:
		return fmt.Errorf("with homes, want one of the strategies %v, and the limit %d or %d", strategies, lowLimit, highLimit)
	case w.Deep || w.Plan > 0 || w.Corrections > 0 || w.Rule != Intact:
		return errors.New("a world with homes has no deeper region, plan, correction or shortcut")
	case charges > maxCharges || int(w.LimitChanges)+int(w.KeyChanges) > maxKeyChanges || w.Redefinitions > maxRedefinitions:
		return fmt.Errorf("want at most %d charges, %d changes of limits and %d redefinitions", maxCharges, maxKeyChanges, maxRedefinitions)
	case w.Leases > 0 && max(w.Redefinitions, w.RootSteps) > 0:
		return errors.New("the central limiter does not know how a redefinition or a step of the root moves a window that has leases")
	}
	return nil
}

// tickLength returns the length of a tick in ms. With homes it is a power of two, so that the strategies do not round their rates.
func (w *World) tickLength() clock.Millis {
	switch {
	case !w.hasHomes():
		return tick
	case w.Homes.IsLong:
		return 1 << 21
	}
	return 1 << 16
}

// period returns the first period of the policy in ms.
func (w *World) period() int32 { return int32(w.Window) * int32(w.tickLength()) }

func (w *World) kinds() []kind {
	if w.hasHomes() {
		return homeKinds
	}
	return kinds
}

// kindsNamed returns those kinds of a world without homes that have one of the given names.
func kindsNamed(wanted ...string) []kind {
	return slices.DeleteFunc(slices.Clone(kinds), func(k kind) bool { return !slices.Contains(wanted, k.name) })
}

func checks(b *Budget, _ int) *int8        { return &b.Checks }
func redefinitions(b *Budget, _ int) *int8 { return &b.Redefinitions }
func adjustments(b *Budget, _ int) *int8   { return &b.Adjustments }

func atRootWithWindows(s *State, i int) bool { return i == root && s.Central.current().hasWindows() }

// homeKinds are the actions of a world with homes. A request that a region leaves to the root may arrive at any time, so
// forwarding is an action of its own.
var homeKinds = slices.Concat([]kind{
	{"check", "X decides a small check", checks, anywhere, func(s *State, i int) { s.checkAt(i, i, smallCost) }},
	{
		"exhaust", "X decides the largest check that it admits",
		checks, anywhere, func(s *State, i int) { s.checkAt(i, i, s.largestCost(i)) },
	},
	{"forward", "the root decides a small check from X", checks, inRegion, func(s *State, i int) { s.checkAt(root, i, smallCost) }},
	{
		"debit", "X decides a debit of more than half of the limit",
		func(b *Budget, _ int) *int8 { return &b.Debits }, anywhere, (*State).debit,
	},
	{"attempt", "X gets the check that has an idempotency key", func(b *Budget, _ int) *int8 { return &b.Attempts },
		(*State).mayAttempt, (*State).attempt},
	{"ask-key", "X asks for the key", requests, inRegion, (*State).askForKey},
	{"exchange", "X sends what it has to return or report", requests, inRegion, func(s *State, i int) {
		s.sendRequest(i, s.at(i).escrow.Granted > 0, 0)
	}},
	{"mirror", "X copies the policy", nil, (*State).lacksPolicies, (*State).mirror},
	{"lease", "the edge of X spends what it has, and asks for credits", func(b *Budget, _ int) *int8 { return &b.Leases }, anywhere,
		func(s *State, i int) { s.lease(i, true, leaseSize) }},
	{"spend", "the edge of X spends and reports what it has", nil, (*State).holds, func(s *State, i int) { s.lease(i, true, 0) }},
	{"ask", "X asks for credits", requests, func(s *State, i int) bool {
		return i != root && s.Left.Leases > 0 && s.at(i).escrow.Granted == 0
	}, func(s *State, i int) { s.sendRequest(i, true, leaseSize) }},
}, kindsNamed(
	"tick", "return", "serve", "receive", "serve-old", "receive-old", "give-back",
	"sweep", "elect", "step", "unreachable", "save", "restore",
), []kind{
	{"notice", "X receives a notice that recalls the key", returns, (*State).isHome, (*State).notice},
	{"renew", "X asks for new halves", requests, (*State).isHome, (*State).askForRenewal},
	{"limit", "the policy's limit is changed", func(b *Budget, _ int) *int8 { return &b.LimitChanges }, atRoot, (*State).switchPolicyLimit},
	{"key-limit", "the key's own limit is changed", keyChanges, atRoot, (*State).switchKeyLimit},
	{"top-up", "the key is topped up", adjustments, atRootWithWindows, func(s *State, _ int) { s.adjustDelegated(fsm.TopUp, smallCost) }},
	{"reset", "the key is reset", adjustments, atRootWithWindows, func(s *State, _ int) { s.adjustDelegated(fsm.Reset, 0) }},
	{"period", "the period is changed", redefinitions, atRootWithWindows, func(s *State, _ int) {
		s.redefine(definition{Period: 3*s.w.period() - s.Central.current().Period})
	}},
	{"strategy", "the strategy is changed", redefinitions, atRoot, func(s *State, _ int) {
		d := s.Central.current()
		s.redefine(definition{Strategy: 1 - min(d.Strategy, 1), Period: d.Period})
	}},
	{
		"recreate", "the policy is deleted and created again",
		redefinitions, atRoot, func(s *State, _ int) { s.redefine(s.Central.current()) },
	},
	{"destroy", "X is destroyed", func(b *Budget, _ int) *int8 { return &b.Destructions }, inRegion, (*State).destroy},
})

func (w *World) firstDefinition() definition {
	return definition{Strategy: int32(slices.Index(strategies, w.Homes.Strategy)), Period: w.period()}
}

// policy returns the policy with this definition and the given limit.
func (d definition) policy(limit int8) policy.Policy {
	p := policy.Policy{Name: thePolicy, Strategy: d.name(), MaxKeys: 10}
	if d.hasWindows() {
		p.Limit, p.Cadence = escrow.Credits(limit), escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(d.Period)}
		return p
	}
	p.Rate = strategy.Params{Name: d.name(), Limit: float64(limit), Period: float64(d.Period)}
	if p.Rate.HasBurst() {
		p.Rate.Burst = p.Rate.Limit
	}
	if d.name() == strategy.Leaky {
		p.Rate.MaxDelay = p.Rate.Period
	}
	return p
}

// policyLimit returns the limit of the policy as the cluster i knows it.
func (s *State) policyLimit(i int) int8 {
	p := &s.at(i).policy
	return max(int8(p.Limit), int8(p.Rate.Limit))
}

// bootstrapHomes follows bootstrap in a world with homes.
func (s *State) bootstrapHomes() {
	s.Central.Definitions[0] = s.w.firstDefinition()
	if s.w.Homes.StartsAtHome {
		s.askForKey(1)
		s.deliver(1)
	}
}

func (s *State) askForKey(i int) {
	s.send(i, func(q *federation.Request, m *machine) { q.Homes = m.homeAsk })
}

func (s *State) isHome(i int) bool { return s.at(i).isHome }

// askForRenewal sends the ask of a home that has spent its half.
func (s *State) askForRenewal(i int) {
	ask := fsm.Ask{{Policy: thePolicy, Key: theKey, Replaces: uint64(s.Central.Homes[i].Number)}}
	s.send(i, func(q *federation.Request, _ *machine) { q.Homes.Asks = []fsm.Ask{ask} })
}

// lacksPolicies reports whether the cluster i is a region that could copy a newer policy from the root.
func (s *State) lacksPolicies(i int) bool {
	p, r := &s.at(i).packed.Parent, s.at(root)
	return p.Session != 0 && p.Generation == r.parentRequest.OwnGeneration && p.MirroredVersion != r.version
}

// notice needs no recall at the root, so it also stands for any other reason for which a home may return the key.
func (s *State) notice(i int) {
	id := fsm.DelegationID{Policy: thePolicy, Key: theKey, Index: uint64(s.Central.Homes[i].Number)}
	must(s.commit(i, fsm.ReturnKeys{Recalls: []fsm.DelegationRecall{{DelegationID: id}}}).Err)
	s.allowReturn(i)
}

// An answer is what a client sees of a decision. The zero answer means that the request waits or is left to the root.
type answer struct {
	isAllowed bool
	reason    strategy.Reason
	resetAt   int32
}

func isLeftToRoot(r *fsm.Result) bool { return r.ForwardToRoot || errors.Is(r.Err, fsm.ErrForward) }

func answerOf(r *fsm.Result) answer {
	if isLeftToRoot(r) || r.Wait != nil || errors.Is(r.Err, region.ErrParentUnreachable) {
		return answer{}
	}
	must(r.Err)
	d := &r.Decisions[0]
	return answer{d.Allowed, d.Reason, int32(d.ResetAt)}
}

func newCheck(cost int32) *fsm.Charge {
	return &fsm.Charge{Parts: []fsm.Part{{Policy: thePolicy, Key: theKey, Cost: int64(cost)}}}
}

// probe returns the answer that the cluster i would give to a check now. It changes nothing.
func (s *State) probe(i int, cost int32) answer {
	type question struct {
		machine           ref
		clock, term, cost int32
	}
	c := &s.Clusters[i]
	q := question{c.Machine, c.Clock, int32(c.Term), cost}
	if known, ok := s.w.machines.answers.Load(q); ok {
		return known.(answer)
	}
	m := scratch.Get().(*fsm.Machine)
	defer scratch.Put(m)
	must(m.Unpack(s.at(i).packed))
	out, err := m.Apply(c.index(), c.entry(newCheck(cost)), true)
	must(err)
	a := answerOf(&out.Results[0])
	s.w.machines.answers.Store(q, a)
	return a
}

// largestCost returns the largest cost up to highLimit that the cluster i would admit now, or 1 if there is none.
func (s *State) largestCost(i int) int32 {
	if !s.probe(i, 1).isAllowed {
		return 1
	}
	return int32(sort.Search(highLimit, func(n int) bool { return !s.probe(i, int32(n)+1).isAllowed }))
}

// checkAt makes the cluster i decide a check that a client has sent to the cluster from.
func (s *State) checkAt(i, from int, cost int32) {
	var cmd fsm.Command = newCheck(cost)
	if from != i {
		cmd = fsm.OnBehalfOf(fsm.RegionOwner(names[from]), cmd)
	}
	if !s.recordAnswer(i, cost, cost, answerOf(s.commit(i, cmd))) {
		s.Left.Checks++
	}
}

func (s *State) debit(i int) {
	cost := int32(s.w.Limit) * 3 / 4
	if x := s.chargeAt(i); !s.Central.Definitions[x.Epoch].hasWindows() {
		cost = min(cost, int32(x.Limit)) // A rate forgets a debt of more than one period, and the central limiter does not.
	}
	cmd := newCheck(cost)
	cmd.Parts[0].Crossing = true
	if !s.recordAnswer(i, cost, 1, answerOf(s.commit(i, cmd))) {
		s.Left.Debits++
	} else if s.w.Leases > 0 {
		s.Central.Overdraft = max(s.Central.Overdraft, cost-1)
	}
}

// mayAttempt reports whether the client may send its request to the cluster i. It stays with one region, and retries only as long as
// responses are stored, which ends with a tick or a recovery.
func (s *State) mayAttempt(i int) bool {
	return i == 1 && (s.Left.Attempts == s.w.Attempts || s.Central.AttemptedAt == s.Now && !s.hasLostCluster())
}

// attempt sends the request that has an idempotency key, as if all earlier responses were lost. The central limiter counts the
// request once, so a second charge shows as a denial without a cause.
func (s *State) attempt(i int) {
	cmd := &fsm.Idempotent{Key: fsm.IdempotencyKey{1}, Command: newCheck(smallCost)}
	r := s.commit(i, cmd)
	if isLeftToRoot(r) {
		r, i = s.commit(root, fsm.OnBehalfOf(fsm.RegionOwner(names[i]), cmd)), root
	}
	s.Central.AttemptedAt = s.Now
	if a := answerOf(r); a.isAllowed && !s.Central.IsAttemptCounted {
		s.Central.IsAttemptCounted = s.recordAnswer(i, smallCost, smallCost, a)
	}
}

// operate commits an operator's change at the root. A recovery would lose it, so earlier backups are not restored.
func (s *State) operate(cmd fsm.Command) *fsm.Result {
	s.Clusters[root].Backup = 0
	return s.commit(root, cmd)
}

func (s *State) switchPolicyLimit(int) {
	must(s.operate(fsm.Policies{Put: []policy.Policy{s.Central.current().policy(lowLimit + highLimit - s.policyLimit(root))}}).Err)
	s.recordLimit()
}

func (s *State) switchKeyLimit(int) {
	s.Central.KeyLimit = lowLimit + highLimit - s.rootLimit()
	change := fsm.KeyChange{Key: theKey, Fields: fsm.FieldLimit}
	change.Record.Size.Limit = int64(s.Central.KeyLimit)
	must(s.operate(&fsm.SetKeys{Policy: thePolicy, Changes: []fsm.KeyChange{change}}).Err)
	s.recordLimit()
}

// adjustDelegated tops up or resets the key. If that must wait or fails, it may be tried again.
func (s *State) adjustDelegated(kind fsm.AdjustKind, amount int64) {
	r := s.operate(&fsm.AdjustKey{Policy: thePolicy, Key: theKey, Kind: kind, Amount: amount})
	if r.Wait != nil || errors.Is(r.Err, fsm.ErrHomeUnreachable) {
		s.Left.Adjustments++
		return
	}
	must(r.Err)
	if kind == fsm.Reset {
		amount = int64(r.Adjusted.Amount)
	}
	s.Central.add(s.chargeAt(root), -int32(amount))
}

// redefine makes the policy forget its usage. If d is the present definition, it deletes the policy first.
func (s *State) redefine(d definition) {
	s.pass(1) // A window cannot end in the instant in which it has begun.
	p := d.policy(s.policyLimit(root))
	if d == s.Central.current() {
		must(s.operate(fsm.Policies{Delete: []string{thePolicy}}).Err)
		s.sweep(root)
	}
	must(s.operate(fsm.Policies{Put: []policy.Policy{p}}).Err)
	s.Central.Epoch++
	s.Central.Definitions[s.Central.Epoch] = d
}

// destroy stops a region for ever, unless the root refuses that because it has just heard from the region.
func (s *State) destroy(i int) {
	if s.commit(root, fsm.ChangeRegion{Action: fsm.DestroyRegion, Name: names[i]}).Err != nil {
		s.Left.Destructions++
		return
	}
	s.Central.Homes[i] = home{IsDestroyed: true}
}
