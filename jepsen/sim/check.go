package sim

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	sdk "github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/embedded"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file models the path of a strict check, with the rules of package server/route for a check that
// waits for a recall, and the Watch stream that carries recall notices.

const (
	// checkTimeout is how long an edge waits for the decision of a strict check.
	checkTimeout = 3 * time.Second
	// A node parks most checks for up to longPark. Some have only shortPark, as an Envoy's do.
	longPark, shortPark = 2500 * time.Millisecond, 15 * time.Millisecond
	// rewatchAfter is how long an edge takes to replace a Watch stream that has lost a message.
	rewatchAfter = time.Second
)

// A strictCheck is a request that an edge could not decide from its credits.
type strictCheck struct {
	*embedded.StrictCheck
	account *account
	cost    escrow.Credits
	maxPark time.Duration
	done    bool
}

// check makes a request that may wait for the owner of its budget.
func (e *edge) check(a *account, n int64) {
	w, local := e.w, true
	c := &strictCheck{account: a, cost: escrow.Credits(n), maxPark: pick(w.rnd, longPark, longPark, longPark, shortPark)}
	c.StrictCheck = e.steps.Check(a.policy, a.key, n, func(allowed bool, reason strategy.Reason, err error) {
		if local && !allowed && err == nil {
			w.checkRepeatedDenial(e, a, c.cost, reason)
		}
	})
	local = false
	if c.StrictCheck != nil {
		e.sendCheck(c)
		e.after(checkTimeout, func() { e.completeCheck(c, nil, sdk.ErrUnavailable) })
	}
}

// sendCheck carries a check to the target node and its outcome back. Like the SDK's stream of checks, it
// charges a check at most once: a node ignores a copy, and the edge retries only a check that was refused.
func (e *edge) sendCheck(c *strictCheck) {
	w, life, to := e.w, e.life, e.w.nodes[e.target]
	bit, arrived, answered := uint8(1)<<to.id, false, false
	part := fsm.Part{Policy: c.Request.Parts[0].Policy, Key: c.Request.Parts[0].Key, Cost: int64(c.cost)}
	command := fsm.Encode(&fsm.Charge{Parts: []fsm.Part{part}, Operation: policy.Check})
	proposal := &call{command: command, check: c}
	proposal.reply = func(n *node, o outcome) {
		hint := n.leader
		w.send(e.cut&bit != 0, func() {
			if !answered {
				answered = true
				e.run(life, func() { e.receiveDecision(c, &o, hint) })
			}
		})
	}
	w.send(e.cut&bit != 0, func() {
		if !arrived {
			arrived, proposal.parkUntil = true, w.now+c.maxPark
			to.run(to.life, func() { to.propose(proposal) })
		}
	})
}

// receiveDecision hands the outcome of a check to the SDK. hint is the leader that the responding node
// knows, or -1.
func (e *edge) receiveDecision(c *strictCheck, o *outcome, hint int) {
	switch {
	case c.done || o.unknown:
	case o.refused && hint >= 0:
		e.target = hint
		e.after(10*time.Millisecond, func() { e.sendCheck(c) })
	case o.refused || o.Err != nil: // There is no leader, or the cluster has no policies yet.
		e.completeCheck(c, nil, sdk.ErrUnavailable)
	default:
		if d := o.Decisions[0]; !d.Allowed {
			c.account.rememberDenial(c.cost, d, o.made, e.w.now)
		}
		res := &tkcoordv1.ChargeResponse{Decision: wire.DecisionToProto(&o.Decisions[0]), ClockMs: int64(o.now)}
		e.completeCheck(c, &tkcoordv1.BatchResult{Response: res, NoCache: o.Wait != nil}, nil)
	}
}

func (e *edge) completeCheck(c *strictCheck, res *tkcoordv1.BatchResult, err error) {
	if c.done {
		return
	}
	c.done = true
	if err != nil && e.inFlight == nil {
		e.target = e.w.rnd.IntN(replicas)
	}
	c.Complete(res, err)
	e.step()
}

// A parkedCall is a check that waits for a recall, with the denial that it gets if its time runs out.
type parkedCall struct {
	*call
	outcome
}

// park keeps a call until its recall has made progress or has timed out, and then proposes it again.
func (n *node) park(c *call, o outcome) {
	wait := *o.Wait
	o.Wait, o.Decisions = &wait, slices.Clone(o.Decisions)
	p := &parkedCall{c, o}
	n.parked = append(n.parked, p)
	n.w.res.Waits++
	resume := func() {
		i := slices.Index(n.parked, p)
		if i < 0 {
			return
		}
		n.parked = slices.Delete(n.parked, i, i+1)
		if n.w.now >= c.parkUntil {
			c.complete(n, p.outcome)
			return
		}
		n.propose(c)
	}
	n.after(min(time.Duration(wait.Deadline-o.now)*time.Millisecond, c.parkUntil-n.w.now), resume)
}

// wakeParked proposes the parked calls again whose recalls an entry has advanced far enough.
func (n *node) wakeParked(budgets []fsm.BudgetID) {
	if len(budgets) == 0 {
		return
	}
	parked := n.parked
	n.parked = nil
	for _, p := range parked {
		if slices.Contains(budgets, p.Wait.Budget) {
			if available, awaitsAnswers := n.machine.RecallProgress(p.Wait); available >= p.Wait.Cost || !awaitsAnswers {
				n.propose(p.call)
				continue
			}
		}
		n.parked = append(n.parked, p)
	}
}

// sendNotices sends the recall notices of an entry from a node to their edges.
func (n *node) sendNotices(recalls []fsm.Recall) {
	for _, r := range recalls {
		n.w.res.Notices++
		n.w.edgeNamed[r.EdgeID].notify(n, &tkcoordv1.WatchResponse{Recalls: wire.RecallsToProto([]fsm.Recall{r})})
	}
}

// notify sends a message on the edge's Watch stream. If the message is lost, the stream ends, and the
// next stream begins by saying that notices were missed.
func (e *edge) notify(from *node, m *tkcoordv1.WatchResponse) {
	w, delay := e.w, e.w.messageDelay()
	if e.cut&(1<<from.id) != 0 || w.chance(w.cfg.loss+w.net.lossy) {
		e.troubledAt = max(e.troubledAt, w.now+rewatchAfter)
		e.after(rewatchAfter, func() { e.notify(w.anyNode(), &tkcoordv1.WatchResponse{RecallsMissed: true}) })
		return
	}
	if delay > promptly {
		e.troubledAt = max(e.troubledAt, w.now+delay)
	}
	e.after(delay, func() {
		e.steps.Notify(m)
		e.step()
	})
}
