package decide

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// A Decider decides the requests that one node or edge process receives. It is safe for concurrent use.
type Decider struct {
	catalog   Catalog
	view      View
	cluster   Cluster
	node      Node
	recorder  Recorder
	linger    func() time.Duration
	failsOpen bool
	// credits is nil if the node leases none.
	credits  Credits
	denials  denialCache
	locality localityCounter
	// unremembered is the result of UnrememberedChecks.
	unremembered atomic.Int64
}

// New returns a Decider that leases no credits.
func New(cfg Config) *Decider {
	return &Decider{
		catalog: cfg.Catalog, view: cfg.View, cluster: cfg.Cluster, node: cfg.Node, recorder: cfg.Recorder,
		linger: cfg.Linger, failsOpen: cfg.FailsOpen,
	}
}

// UseCredits lets the Decider pay from the node's credits. It must be called before the first
// request.
func (d *Decider) UseCredits(c Credits) { d.credits = c }

// CachedDenials returns how many requests have been answered from the cache of denials. In
// fsm.ModeEach, each part counts as one request.
func (d *Decider) CachedDenials() int64 { return d.denials.hits.Load() }

// UnrememberedChecks returns how many checks were sent without their request IDs, because the cluster had no room for their responses.
func (d *Decider) UnrememberedChecks() int64 { return d.unremembered.Load() }

// InRegion reports whether the Decider belongs to a node of a cluster that has a parent.
func (d *Decider) InRegion() bool { return !d.isAtEdge() && d.node.InRegion() }

// CountUndecided counts a check that has arrived at begin and has failed with err as undecided, if the cluster is at fault. It is for
// a check with ReturnError whose caller has a fail mode of its own.
func (d *Decider) CountUndecided(ctx context.Context, begin time.Time, err error) {
	d.cluster.Diagnose(ctx, begin, 1, err)
}

// Decide decides r, which must have at least one part, and records the result. It does not modify
// r. An error is that of fsm.Charge.Validate or fsm.CheckReservedPolicies, or one of those that [Cluster] describes.
func (d *Decider) Decide(ctx context.Context, r *Request) (Result, error) {
	begin := time.Now()
	q, err := d.accept(r)
	if err == nil {
		err = cmp.Or(q.checkUndoable(), q.planWait(ctx, begin))
	}
	if err != nil {
		return Result{}, err
	}
	return d.complete(ctx, q, begin)
}

// DecideForRegion decides a request that a child region has forwarded. The region's node has
// already consulted its own cache of denials, records the result, and answers the request if nobody
// can decide it.
func (d *Decider) DecideForRegion(ctx context.Context, r *Request) (Result, error) {
	q, err := d.accept(r)
	if err != nil {
		return Result{}, err
	}
	if w := q.Queueing; w != nil {
		now := time.Now()
		w.PollEnd = now.Add(min(w.PollEnd.Sub(now), timeForCall(ctx, now)))
	}
	return d.askOwner(ctx, q)
}

// accept validates r, and looks up its policies.
func (d *Decider) accept(r *Request) (*request, error) {
	q := &request{Request: *r}
	if err := q.Validate(); err != nil {
		return nil, err
	}
	d.resolve(q)
	if err := q.checkReservation(); err != nil {
		return nil, err
	}
	if q.some(q.isInherited) && !d.isAtEdge() {
		q.isDecidedByParent = new(atomic.Bool)
	}
	if !slices.ContainsFunc(q.Parts, func(p fsm.Part) bool { return escrow.IsShortened(p.Key) || p.WholeKey != "" }) {
		return q, nil
	}
	if err := d.matchPatterns(q); err != nil {
		return nil, err
	}
	return q, q.Validate() // The names of the patterns take room in the log entry.
}

// matchPatterns finds the patterns of the long keys and the IPv6 addresses of q, and forgets the whole keys; see fsm.Machine.MatchPattern.
func (d *Decider) matchPatterns(q *request) error {
	q.Parts = slices.Clone(q.Parts) // They belong to the caller.
	for i := range q.Parts {
		if err := d.view.MatchPattern(&q.Parts[i]); err != nil {
			return err
		}
		if !d.isAtEdge() { // An edge cannot name a pattern to a node, which therefore matches the whole key again.
			q.Parts[i].WholeKey = ""
		}
	}
	return nil
}

// complete decides and records a request that has arrived at begin.
func (d *Decider) complete(ctx context.Context, q *request, begin time.Time) (Result, error) {
	q.arrivedAt = begin
	res, err := d.decide(ctx, q)
	if !q.isKnown { // The policies may have arrived in the meantime.
		d.resolve(q)
	}
	if !res.Turn.IsQueued {
		d.countInRegion(q, err)
	}
	if err != nil {
		res, err = d.answerUndecided(ctx, q, begin, res, err)
	}
	if err != nil {
		return Result{}, err
	}
	if d.isAtEdge() {
		return d.finishAtEdge(ctx, q, res), nil
	}
	d.record(ctx, q, &res, time.Since(begin))
	if err := q.finishWait(ctx, &res); err != nil {
		return Result{}, err
	}
	return res, nil
}

// decide takes a request, or a group of its parts, through the stages that can decide it. If it
// fails after some parts were decided, it returns their decisions too; see Decider.split.
func (d *Decider) decide(ctx context.Context, q *request) (Result, error) {
	if d.isAtEdge() && q.firstAttempt != nil { // A node has decided the item, which must not be paid for again.
		return d.askNode(ctx, q, q.firstAttempt.key)
	}
	if p := q.partlyPaid; p != nil {
		q.partlyPaid = nil
		return d.split(ctx, q, p.paid, p.unpaid, d.decide)
	}
	if groups := q.groupByIndependentShadow(); groups != nil {
		return d.split(ctx, q, q.notAsked(), groups, d.decide)
	}
	if q.Mode == fsm.ModeEach {
		return d.decideEach(ctx, q)
	}
	if groups := q.groupByIncurred(); groups != nil {
		return d.split(ctx, q, q.notAsked(), groups, d.decide)
	}
	if decisions := d.spendCredits(q); decisions != nil {
		return Result{Decisions: decisions, IsLocal: true}, nil
	}
	if paid, groups := d.spendCreditsOfEnforced(q); groups != nil {
		return d.split(ctx, q, paid, groups, d.decide)
	}
	key := d.cacheKeyOf(q)
	if denial, ok := d.repeatDenial(ctx, q, key); ok {
		return denial, nil
	}
	if d.isAtEdge() {
		return d.askNode(ctx, q, key)
	}
	res, err := d.sendToOwner(ctx, q)
	if err != nil {
		d.recordShortDeadline(q, err)
		return d.decideWithoutShadow(ctx, q, res, err)
	}
	d.recheckIncurred(ctx, q, &res)
	d.learn(q, key, &res)
	return res, nil
}

// decideEach is like decide for fsm.ModeEach. The node answers each part that it can, and the
// others go on together.
func (d *Decider) decideEach(ctx context.Context, q *request) (Result, error) {
	res := Result{Decisions: make([]strategy.Decision, len(q.Parts)), IsLocal: true}
	open, keys := group{name: "open"}, make([]cacheKey, 0, len(q.Parts))
	one := *q
	for i := range q.Parts {
		one.Parts, one.policies = q.Parts[i:i+1], q.policies[i:i+1]
		if decisions := d.spendCredits(&one); decisions != nil {
			res.Decisions[i] = decisions[0]
			continue
		}
		key := d.cacheKeyOf(&one)
		if denial, ok := d.repeatDenial(ctx, &one, key); ok {
			res.Decisions[i] = denial.Decisions[0]
			continue
		}
		open.parts, keys = append(open.parts, i), append(keys, key)
	}
	if len(open.parts) == 0 {
		return res, nil
	}
	rest := q.subset(open)
	decided, err := d.sendToOwner(ctx, rest)
	if err != nil {
		d.recordShortDeadline(rest, err)
		res.merge(open, d.partialResult(rest, decided))
		return res, err
	}
	d.recheckIncurred(ctx, rest, &decided)
	for n := range rest.Parts {
		one.Parts, one.policies = rest.Parts[n:n+1], rest.policies[n:n+1]
		d.learn(&one, keys[n], new(decided.ofPart(n)))
	}
	res.merge(open, &decided)
	res.Index = decided.Index
	return res, nil
}

// sendToOwner is like askOwner, but lets an incurred cost outlast the request if the front end wants that.
func (d *Decider) sendToOwner(ctx context.Context, q *request) (Result, error) {
	if q.Outlast == nil || !q.some(q.owesCost) {
		return d.askOwner(ctx, q)
	}
	detached := q.clone()
	res, err := q.Outlast(ctx, &detached.Charge, func(ctx context.Context) (Result, error) { return d.askOwner(ctx, detached) })
	return res, markAbandoned(ctx, err)
}

// clone returns a copy of q for a goroutine that may outlast the request.
func (q *request) clone() *request {
	c := *q
	c.Parts, c.policies = slices.Clone(q.Parts), slices.Clone(q.policies)
	return &c
}

// markAbandoned returns err, which may be nil, as an unknown outcome if ctx has ended while the request may still be on its way.
func markAbandoned(ctx context.Context, err error) error {
	if err == nil || ctx.Err() == nil || errors.Is(err, transport.ErrOutcomeUnknown) {
		return err
	}
	return fmt.Errorf("%w: %w", transport.ErrOutcomeUnknown, err)
}

// learn lets the node's cache and credits take note of the owner's result for q. key is from before
// q was sent.
func (d *Decider) learn(q *request, key cacheKey, res *Result) {
	d.updateCache(q, key, res)
	d.earnCredits(q, res)
	d.correctRemaining(q, res)
}

// ofPart returns the result of one part of a request in fsm.ModeEach. It shares the decision with
// r.
func (r *Result) ofPart(i int) Result {
	one := Result{Decisions: r.Decisions[i : i+1], Wait: r.Wait, Clock: r.Clock, Transit: r.Transit, NoCache: r.NoCache}
	if len(r.Balances) > 0 {
		one.Balances = r.Balances[i : i+1]
	}
	return one
}
