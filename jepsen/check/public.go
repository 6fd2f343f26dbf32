package check

import (
	"fmt"
	"reflect"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A publicEffect is a command of the public contract that the log carried out.
// One that was refused is none.
type publicEffect struct {
	index  uint64
	at     history.Time
	now    clock.Millis
	cmd    any // a result of publicCommandOf
	result fsm.Result
	// windows in which a ledger was charged, one for each key; nil where none was.
	windows []*Window
	// nodesLease is true if nodes lease credits of the policy. A node subtracts its own unreported admissions
	// from the Remaining of a decision.
	nodesLease bool
	// isForwarded is true if a region has forwarded the command.
	isForwarded bool
	// idempotencyKey is nil if the command has none.
	idempotencyKey *fsm.IdempotencyKey
	// delegation is the index of the delegation of one of the command's keys, or 0 if none has a home.
	delegation uint64
	// The command was decided between keyEarliest and keyLatest, on the root's clock. Both are now, except in a region.
	keyEarliest, keyLatest clock.Millis
	// isOnHold is true for a check under a fair share during its recovery hold.
	isOnHold bool
	// undo is zero unless an undo has given back units of the command.
	undo undoEffect
}

// A peekResult is the response that the replay computes for a Peek.
type peekResult struct {
	strategy.Decision
	err error
}

// peeksOf returns the peeks that received a response, by log index.
func peeksOf(ops []*history.Op) map[uint64][]*history.Op {
	all := make(map[uint64][]*history.Op)
	for _, o := range ops {
		if o.Kind == history.KindPublic && o.Public.Method == history.Peek && o.Outcome == history.OK {
			all[o.PublicReply.Index] = append(all[o.PublicReply.Index], o)
		}
	}
	return all
}

// replayPeeks recomputes the peeks that were served from the state after an entry.
func (n *replayer) replayPeeks(index uint64) {
	for _, o := range n.pendingPeeks[index] {
		d, err := n.machine.Peek(o.Public.Policy, o.Public.Keys[0], policy.Requested{}, o.PublicReply.Clock)
		n.peeks[o] = &peekResult{d, err}
	}
}

// applyPublic takes a command of the public contract.
func (n *replayer) applyPublic(e *publicEffect, at Problem) {
	if e.result.Err != nil || e.result.ForwardToRoot {
		return
	}
	name := commandSignature(e.cmd).policy
	_, policies := n.machine.Policies()
	if slices.ContainsFunc(policies, func(p fsm.PolicyStatus) bool { return p.Name == name && p.Fallback != nil }) {
		return // Visits are judged by what clients say; see fallbacks.go.
	}
	if n.isJournaled(name) {
		return
	}
	e.nodesLease = slices.ContainsFunc(policies, func(p fsm.PolicyStatus) bool { return p.Name == name && p.Leasing.ByNodes })
	n.Public = append(n.Public, e)
	for key := range strings.SplitSeq(commandSignature(e.cmd).keys, "\x00") {
		e.delegation = max(e.delegation, n.findDelegation(history.Budget{Policy: name, Key: key}))
	}
	if n.machine.Inherits(name) {
		e.keyEarliest, e.keyLatest = n.timeAtHome()
		return
	}
	e.keyEarliest, e.keyLatest = e.now, e.now
	n.oracle.applyPublic(e, at)
}

// isJournaled reports whether a policy is a balance or has a journal. Only shops use such policies, and the verdict "invoice" judges
// them instead of the oracle.
func (n *replayer) isJournaled(name string) bool {
	_, policies := n.machine.Policies()
	return slices.ContainsFunc(policies, func(p fsm.PolicyStatus) bool { return p.Name == name && p.IsJournaled() })
}

// publicCalls is what became of the calls of the public contract.
type publicCalls struct {
	effectOf map[*history.Op]*publicEffect // as Case.effectOf; peeks have none
	lost     []*history.Op
	orphans  []*publicEffect
	unseen   int
	// forgotten are effects, by generation, of calls that were repeated over a recovery.
	forgotten map[*history.Op]map[int]bool
}

// nodeEdge begins the edge ids of nodes that are edges of their own cluster.
const nodeEdge = "node:"

// indexOf returns the entry that a response names, 0 if there is no response.
func indexOf(o *history.Op) uint64 {
	switch {
	case o.Outcome != history.OK:
		return 0
	case o.Kind == history.KindExchange:
		return o.Reply.Index
	case o.Kind == history.KindPublic:
		return o.PublicReply.Index
	}
	return 0
}

// A loggedCheck is a charge that serves the contract's Check or CheckMany.
type loggedCheck struct {
	Policy string
	Keys   []string
	Cost   int64
}

// A loggedDebit is a charge with one part, which may cross the limit.
type loggedDebit struct {
	Policy, Key string
	Tokens      int64
}

// publicCommandOf returns a *loggedCheck or a *loggedDebit if c is such a charge, nil for any other charge, and otherwise c.
func publicCommandOf(c fsm.Command) any {
	charge, ok := c.(*fsm.Charge)
	switch {
	case !ok:
		return c
	case len(charge.Parts) == 0 || len(charge.Parts) > 1 && charge.Mode != fsm.ModeEach:
		return nil
	}
	first := &charge.Parts[0]
	isPlain := *first == fsm.Part{Policy: first.Policy, Key: first.Key, Cost: first.Cost, Requested: first.Requested}
	switch {
	case charge.IsCrossing():
		return &loggedDebit{first.Policy, first.Key, first.Cost}
	case charge.Operation == policy.Check, isPlain && charge.Mode == fsm.ModeAll && charge.Reservation == nil:
		check := &loggedCheck{Policy: first.Policy, Cost: first.Cost}
		for i := range charge.Parts {
			check.Keys = append(check.Keys, charge.Parts[i].Key)
		}
		return check
	}
	return nil
}

// A callSignature holds the fields that a command and a call have in common. They are matched by
// it, because calls have no identity. Calls that have the same signature, and get the same response
// from the same entry, are interchangeable.
type callSignature struct {
	method       history.Method
	policy, keys string
	amount       int64
	dropped      bool
}

func joined(keys []string) string { return strings.Join(keys, "\x00") }

// commandSignature returns the shape of a command. A check of one key may have been asked
// for as one of many.
func commandSignature(c any) callSignature {
	switch c := c.(type) {
	case *loggedCheck:
		return callSignature{history.CheckMany, c.Policy, joined(c.Keys), c.Cost, false}
	case *fsm.FleetLease:
		return callSignature{history.Reserve, c.Policy, c.Key, c.Wants, false}
	case *loggedDebit:
		return callSignature{history.Debit, c.Policy, c.Key, c.Tokens, false}
	case *fsm.Admit:
		return callSignature{history.Admit, c.Policy, c.Key, 0, false}
	case *fsm.Release:
		return callSignature{history.Release, "", c.LeaseID, 0, c.Dropped}
	case *fsm.Heartbeat:
		return callSignature{history.Heartbeat, "", joined(c.LeaseIDs), 0, false}
	}
	return callSignature{}
}

func signatureOfCall(c *history.Public) callSignature {
	s := callSignature{c.Method, c.Policy, joined(c.Keys), c.Amount, c.Dropped}
	if s.method == history.Check {
		s.method = history.CheckMany
	}
	return s
}

// replyOf puts the result of a command into the words of the wire.
func replyOf(e *publicEffect) history.PublicReply {
	r := history.PublicReply{Decisions: e.result.Decisions}
	switch {
	case e.result.Admission != nil:
		a := e.result.Admission
		r.Decisions, r.Lease, r.Expires, r.Axis = []strategy.Decision{a.Decision}, a.LeaseID, a.ExpiresAt, a.Axis
	case e.result.Beat != nil:
		r.Live, r.Reclaimed, r.Expires = e.result.Beat.Live, e.result.Beat.Reclaimed, e.result.Beat.NextDeadline
	case e.result.FleetGrant != nil:
		r.Granted, r.Limit, r.End = e.result.FleetGrant.Granted, e.result.FleetGrant.Limit, e.result.FleetGrant.Window.End
	}
	return r
}

// replyMatches reports whether a response says what a command gave.
func replyMatches(e *publicEffect, r *history.PublicReply) bool {
	want, got := replyOf(e), *r
	want.Index, want.Clock, got.Index, got.Clock, got.Other = 0, 0, 0, 0, nil
	if len(want.Decisions)+len(got.Decisions) == 0 {
		want.Decisions, got.Decisions = nil, nil
	}
	if len(want.Decisions) == len(got.Decisions) {
		want.Decisions = slices.Clone(want.Decisions)
		for i := range want.Decisions {
			w, g := &want.Decisions[i], &got.Decisions[i]
			if e.isForwarded {
				*w = withShortenedRetry(*w, *g)
			}
			if e.nodesLease {
				w.Remaining = min(w.Remaining, g.Remaining)
			}
		}
	}
	return reflect.DeepEqual(want, got)
}

// withShortenedRetry returns the root's decision with the retry time that a client got, if a region can have made
// that of it. A region subtracts its round trip, which counts as at most a second.
func withShortenedRetry(root, got strategy.Decision) strategy.Decision {
	if got.RetryAfter > 0 && got.RetryAfter <= root.RetryAfter && got.RetryAfter >= root.RetryAfter-1000 {
		root.RetryAfter, root.Contract.RetryAfter = got.RetryAfter, got.Contract.RetryAfter
	}
	return root
}

// peekAtOwner returns the response to a peek, as it was before a region shortened its retry time.
func (x *Case) peekAtOwner(o *history.Op) strategy.Decision {
	got := o.PublicReply.Decisions[0]
	if r := x.Replayed.peeks[o]; r != nil && x.History.Client(o.Client) == nil && withShortenedRetry(r.Decision, got) == got {
		return r.Decision
	}
	return got
}

// resolvePublic finds the effect of every call. A call with a response is looked up in the entry
// that the response names. A call with an unknown outcome is matched with an unclaimed command that
// has its signature and is not older than the call.
func (x *Case) resolvePublic() publicCalls {
	p := publicCalls{effectOf: make(map[*history.Op]*publicEffect), forgotten: make(map[*history.Op]map[int]bool)}
	left := make(map[uint64][]*publicEffect) // by entry
	for _, e := range x.Replayed.Public {
		left[e.index] = append(left[e.index], e)
	}
	waiting := make(map[callSignature][]*history.Op) // by the time of their call
	again := make(map[callSignature]history.Time)    // first sent, of what nodes repeat by themselves
	insisted := make(map[callSignature][]*history.Op)
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || o.Public.Method == history.Peek {
			continue
		}
		s := signatureOfCall(o.Public)
		if s.method == history.Release || s.method == history.Heartbeat {
			if _, known := again[s]; !known {
				again[s] = o.At
			}
		}
		if o.Public.IdempotencyKey != "" && len(x.Replayed.Recoveries) > 0 {
			insisted[s] = append(insisted[s], o)
		}
		if o.Outcome == history.Info {
			waiting[s] = append(waiting[s], o)
		}
		if o.Outcome != history.OK || o.PublicReply.Local {
			continue
		}
		all := left[o.PublicReply.Index]
		i := findEffect(all, o, x.History.Client(o.Client) == nil)
		if i < 0 && s.method != history.Admit { // another answer is better evidence than none
			i = slices.IndexFunc(all, func(e *publicEffect) bool { return commandSignature(e.cmd) == s })
		}
		switch {
		case i >= 0:
			p.effectOf[o] = all[i]
			left[o.PublicReply.Index] = slices.Delete(all, i, i+1)
		case x.Replayed.missing(o.PublicReply.Index):
			p.unseen++
		default:
			p.lost = append(p.lost, o)
		}
	}
	denied := make(deniedKeys)
	for _, e := range x.Replayed.Public {
		isAnswer := !slices.Contains(left[e.index], e)
		if denied.explain(e, isAnswer) || isAnswer {
			continue
		}
		if e.result.Wait != nil {
			continue // It had no effect, and its call was proposed again.
		}
		s, latest := commandSignature(e.cmd), e.at.Add(x.Wall.MaxSkew()+placeWithin)
		if w := waiting[s]; len(w) > 0 && w[0].At <= latest {
			p.effectOf[w[0]], waiting[s] = e, w[1:]
			continue
		}
		if sent, repeated := again[s]; (!repeated || sent > latest) && !x.spansRecovery(insisted[s], e, latest, p) {
			p.orphans = append(p.orphans, e)
		}
	}
	return p
}

// deniedKeys has the idempotency keys whose callers got a denial, and under which nothing was admitted since.
type deniedKeys map[fsm.IdempotencyKey]bool

// explain must get all effects in the order of the log. isAnswer is true if a caller has got the result of e. explain reports
// whether G3 allows e without a call of its own: any number of attempts may be denied, and a delayed one may then be admitted.
func (d deniedKeys) explain(e *publicEffect, isAnswer bool) bool {
	if e.idempotencyKey == nil {
		return false
	}
	wasDenied, isDenial := d[*e.idempotencyKey], new(replyOf(e)).IsDenial()
	d[*e.idempotencyKey] = isDenial && (wasDenied || isAnswer)
	return isDenial || wasDenied
}

// findEffect returns the index of the effect, among those of one entry, that gives the response of o, or -1. A forwarded
// effect matches more responses than another one, so findEffect prefers an effect that has come the same way as o.
func findEffect(all []*publicEffect, o *history.Op, isForwarded bool) int {
	found := -1
	// The last match has the lowest Remaining, which leaves the others for replies with more.
	for i, e := range slices.Backward(all) {
		if commandSignature(e.cmd) != signatureOfCall(o.Public) || !replyMatches(e, o.PublicReply) {
			continue
		}
		if e.isForwarded == isForwarded {
			return i
		}
		found = max(found, i)
	}
	return found
}

// decided checks I3 for the public contract.
func decided(x *Case, p *problems) {
	for _, o := range x.public.lost {
		p.add(place(o), "%s was answered at index %d with %+v, where the log does not have it",
			describeCall(o.Public), o.PublicReply.Index, *o.PublicReply)
	}
	for _, e := range x.public.orphans {
		p.add(Problem{At: e.at, Index: e.index}, "entry %d holds %T %+v, which was refused or never sent", e.index, e.cmd, e.cmd)
	}
	ok, unknown, effective, peeks, named := 0, 0, 0, 0, 0
	for _, o := range x.ops {
		if o.Kind != history.KindPublic {
			continue
		}
		e := x.public.effectOf[o]
		switch {
		case o.Outcome == history.Info:
			unknown++
			if e != nil {
				effective++
			}
			continue
		case o.Outcome != history.OK:
			continue
		}
		ok++
		if o.Public.Method == history.Peek {
			peeks++
			x.comparePeek(o, p)
			continue
		}
		if o.PublicReply.Local && !x.local(o.Public.Policy) {
			p.add(place(o), "%s was answered %+v by a node, which may not decide that", describeCall(o.Public), *o.PublicReply)
		}
		if o.Public.IdempotencyKey != "" {
			named++
		}
		if other := o.PublicReply.Other; other != nil && !x.isSameForwardedReply(o, other) {
			p.add(place(o), "%s was answered %+v, and then %+v under the same idempotency key",
				describeCall(o.Public), *o.PublicReply, *other)
		}
		if e == nil {
			continue
		}
		if !replyMatches(e, o.PublicReply) {
			p.add(place(o), "%s was answered %+v, a replay of entry %d gives %+v",
				describeCall(o.Public), *o.PublicReply, e.index, replyOf(e))
		}
		if c := o.PublicReply.Clock; c != e.now {
			p.add(place(o), "the answer says that the clock was %d, at entry %d it was %d", c, e.index, e.now)
		}
	}
	p.noteEvidence(ok)
	p.stat("calls answered", "%d, %d of them peeks", ok, peeks)
	p.stat("with an idempotency key", "%d", named)
	p.stat("unknown outcomes", "%d, of which %d took effect", unknown, effective)
	if x.public.unseen > 0 {
		p.stat("answered in gaps of the log", "%d", x.public.unseen)
	}
}

// isSameForwardedReply reports whether the response to a repeat of o differs only by what a region changes in the
// root's decision. In a gap of the log, it can only compare the entries that the responses name.
func (x *Case) isSameForwardedReply(o *history.Op, other *history.PublicReply) bool {
	if other.Index != o.PublicReply.Index || other.Clock != o.PublicReply.Clock {
		return false
	}
	if e := x.public.effectOf[o]; e != nil {
		return e.isForwarded && replyMatches(e, other)
	}
	return len(x.Regions) > 0
}

func describeCall(c *history.Public) string {
	return fmt.Sprintf("%s of %d of %s %q", c.Method, c.Amount, c.Policy, c.Keys)
}

// comparePeek checks that the response to a peek matches the state after its entry.
func (x *Case) comparePeek(o *history.Op, p *problems) {
	r := x.Replayed.peeks[o]
	switch {
	case r == nil && !x.Replayed.missing(o.PublicReply.Index):
		p.add(place(o), "%s was answered after entry %d, which the log does not have", describeCall(o.Public), o.PublicReply.Index)
	case r != nil && (r.err != nil || r.Decision != x.peekAtOwner(o)):
		p.add(place(o), "%s was answered %+v, a replay up to entry %d gives %+v, %v",
			describeCall(o.Public), o.PublicReply.Decisions[0], o.PublicReply.Index, r.Decision, r.err)
	}
}

// publicTraffic checks that there were enough calls, where there were to be any.
func (x *Case) publicTraffic(need func(what string, got, want float64)) {
	if x.Need.Public == 0 {
		return
	}
	ok, denied, held, local := 0, 0, 0, 0
	for _, o := range x.ops {
		if o.Kind == history.KindPublic && o.Outcome == history.OK {
			ok++
			if o.PublicReply.Local {
				local++
			}
			if slices.ContainsFunc(o.PublicReply.Decisions, func(d strategy.Decision) bool { return !d.Allowed }) {
				denied++
			}
		}
	}
	writes := 0
	for _, c := range x.History {
		held += len(c.Held)
		for _, h := range c.Held {
			writes += int(min(1, h.Wrote))
		}
	}
	need("calls of the public contract", float64(ok), float64(x.Need.Public))
	need("of them denied", float64(denied), float64(x.Need.PublicDenied))
	need("decided by nodes", float64(local), float64(x.Need.Local))
	need("slots held", float64(held), float64(x.Need.Slots))
	need("writes that the resource took", float64(writes), float64(x.Need.Writes))
	need("windows shared with edges", float64(x.shared()), float64(x.Need.Shared))
}

// shared counts the windows in which edges and calls both were admitted.
func (x *Case) shared() (n int) {
	edges := x.admissions()
	sums, _ := x.publicSums(&problems{})
	for w := range sums {
		if s := edges[w.WindowID]; s != nil && s.units > 0 {
			n++
		}
	}
	return n
}
