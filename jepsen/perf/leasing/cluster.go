package leasing

import (
	"errors"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	escrowregion "github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// A cluster is the root or a region of a simulation. It delivers recall notices and parks requests as
// a node does.
type cluster struct {
	*fakecluster.Cluster
	t  *simulation
	id string
	// holders has the function that sends a recall notice, for each edge ID.
	holders map[string]func(*tkcoordv1.RecallNotice)
	// parked lists the calls that wait for each budget, in order of arrival.
	parked map[fsm.BudgetID][]*call
}

// These bounds on parked calls are those of a node.
const (
	maxParkTime        = clock.Nanos(2500 * time.Millisecond)
	maxParkedPerBudget = 1024
)

// A call is a strict check at a cluster.
type call struct {
	cmd *fsm.Charge
	// caller is the region that has forwarded the call, or "".
	caller bound.Owner
	// respond receives the decision, and the instant at which it was made.
	respond func(a wire.Applied, at clock.Nanos)
	// fail is called instead of respond if the call needs the root during a cut.
	fail func()
	// wait is not nil while the call is parked.
	wait *fsm.Wait
	// parkedUntil is when the call stops waiting for recalls, or 0 if it has not waited yet.
	parkedUntil clock.Nanos
}

// newCluster returns a cluster whose clock is ahead of the root's by the given time.
func (t *simulation) newCluster(id string, ahead clock.Millis, policies ...policy.Policy) (*cluster, error) {
	now := func() clock.Millis { return begin + ahead + clock.Millis(t.now/clock.NanosPerMilli) }
	fake, err := fakecluster.New(fakecluster.Config{ID: id, Clock: now, Policies: policies})
	if err != nil {
		return nil, err
	}
	c := &cluster{Cluster: fake, t: t, id: id, holders: map[string]func(*tkcoordv1.RecallNotice){}, parked: map[fsm.BudgetID][]*call{}}
	c.Subscribe(func(_ []byte, out *fsm.Outcome) {
		for i, notice := range wire.RecallsToProto(out.Recalls) {
			c.holders[out.Recalls[i].EdgeID](notice)
		}
		for _, budget := range out.Wakeups {
			t.after(0, func() { c.wakeCalls(budget) })
		}
	})
	return c, nil
}

// decide applies the command of a call, and then responds to the call or parks it.
func (c *cluster) decide(x *call) {
	t := c.t
	a, err := c.Apply(fsm.OnBehalfOf(x.caller, x.cmd))
	if errors.Is(err, escrowregion.ErrParentUnreachable) {
		x.fail()
		return
	}
	must(err)
	if a.Result.ForwardToRoot {
		x.caller, x.cmd.NoWait, x.parkedUntil = fsm.RegionOwner(c.id), false, 0
		t.forward(x)
		return
	}
	wait := a.Result.Wait
	if wait != nil && x.parkedUntil == 0 {
		t.count(&t.counts.Waited)
		x.parkedUntil = t.now + maxParkTime
	}
	if wait == nil || t.now >= x.parkedUntil || len(c.parked[wait.Budget]) >= maxParkedPerBudget {
		x.respond(a, c.timeOf(x))
		return
	}
	x.wait, c.parked[wait.Budget] = wait, append(c.parked[wait.Budget], x)
	t.after(min(clock.Nanos(max(1, wait.Deadline-a.Now))*clock.NanosPerMilli, x.parkedUntil-t.now), func() {
		if x.wait == wait {
			c.resume(x)
		}
	})
}

// timeOf returns the instant at which the cluster decides a call now. A home lags behind the root's clock.
func (c *cluster) timeOf(x *call) clock.Nanos {
	if m := c.Machine(); m.IsHomeOf(onePolicy, x.cmd.Parts[0].Key) {
		return clock.Nanos(m.HomeTime(m.Now())-begin) * clock.NanosPerMilli
	}
	return c.t.now
}

// wakeCalls decides the parked calls that the returned credits cover, or all if no answer is missing.
func (c *cluster) wakeCalls(budget fsm.BudgetID) {
	for _, x := range slices.Clone(c.parked[budget]) {
		if available, awaitsAnswers := c.Machine().RecallProgress(x.wait); available >= x.wait.Cost || !awaitsAnswers {
			c.resume(x)
		}
	}
}

// resume decides a parked call again.
func (c *cluster) resume(x *call) {
	budget := x.wait.Budget
	x.wait, c.parked[budget] = nil, slices.DeleteFunc(c.parked[budget], func(other *call) bool { return other == x })
	x.cmd.NoWait = c != c.t.root // A call waits at most once for the renewal of its key.
	c.decide(x)
}
