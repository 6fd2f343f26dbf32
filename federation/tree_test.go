package federation

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/policy"
)

// A tree is a root cluster and its regions, running on virtual time. Messages are delivered
// instantly.
type tree struct {
	t               testing.TB
	now             clock.Millis
	all             []*cluster // the root first
	lastIncarnation uint64
}

// A cluster simulates one cluster with the state machines of a leader and a follower, which must
// stay equal.
type cluster struct {
	*tree
	*fakecluster.Cluster
	name     string
	follower *fsm.Machine
	// ahead is the offset of the cluster's clock from the tree's virtual time.
	ahead  clock.Millis
	term   uint64
	parent *cluster
	leader *Leader
	// requestsLost drops the cluster's requests to its parent, and repliesLost drops the replies.
	requestsLost, repliesLost bool
	requests                  []*Request
	// edgeSeq is the sequence number of the latest exchange of the edge "e".
	edgeSeq uint64
	// notices holds the recalls that the cluster has sent to its holders.
	notices []fsm.Recall
	// forwarded counts the commands that the cluster has forwarded to its parent.
	forwarded int
	// problem is the error of the newest request to the parent, or nil.
	problem error
}

const start clock.Millis = 86_400_000_000 // the start of a day

func newRoot(t testing.TB, policies string) *cluster {
	root := (&tree{t: t, now: start}).bootstrap("root")
	root.must(root.put(policies))
	t.Cleanup(func() {
		for _, c := range root.all {
			c.restart()
		}
	})
	return root
}

func (tr *tree) bootstrap(name string) *cluster {
	c := &cluster{tree: tr, name: name, ahead: 777_777 * clock.Millis(len(tr.all))}
	tr.all = append(tr.all, c)
	c.Cluster = fakecluster.Must(tr.t, fakecluster.Config{
		ID: fmt.Sprint(name, len(tr.all)), Clock: func() clock.Millis { return c.now + c.ahead },
	})
	c.follower = c.load(c.Snapshot())
	c.Subscribe(c.onEntry)
	c.elect()
	return c
}

// region adds a new region to c, and lets it run until it has joined.
func (c *cluster) region(name string) *cluster {
	c.must(c.change(fsm.AddRegion, name))
	return c.applicant(name)
}

func (c *cluster) change(do fsm.RegionChange, name string) error {
	return c.Commit(fsm.ChangeRegion{Action: do, Name: name})
}

// alarms returns the kinds of the alarms in force.
func (c *cluster) alarms() (kinds []string) {
	for _, a := range c.Machine().Alarms() {
		kinds = append(kinds, a.Kind)
	}
	return kinds
}

// applicant returns a new cluster that has c as its parent, without adding it there.
func (c *cluster) applicant(name string) *cluster {
	r := c.bootstrap(name)
	r.parent = c
	c.advance(300)
	return r
}

func (tr *tree) must(err error) {
	tr.t.Helper()
	if err != nil {
		tr.t.Fatal(err)
	}
}

func (tr *tree) want(what string, got, want any) {
	tr.t.Helper()
	err, _ := got.(error)
	if target, ok := want.(error); ok && !errors.Is(err, target) || !ok && fmt.Sprint(got) != fmt.Sprint(want) {
		tr.t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func (c *cluster) put(policies string) error { return c.Commit(fsm.Policies{Put: c.parse(policies)}) }

func (c *cluster) putLocal(policies string) error {
	return c.Commit(fsm.Policies{Put: c.parse(policies), Local: true})
}

func (c *cluster) parse(policies string) []policy.Policy {
	f, err := policy.Parse("test", []byte("version: 2\npolicies: {"+policies+"}"))
	c.must(err)
	return f.Policies
}

func (c *cluster) elect() {
	c.term++
	c.SetTerm(c.term)
	c.leader = NewLeader(c.name, c.term, c, func() uint64 { c.lastIncarnation++; return c.lastIncarnation })
}

// Commit overrides that of the fake cluster, so that an invalid command of the Leader fails the test.
func (c *cluster) Commit(cmd fsm.Command) error { return c.do(cmd).Err }

// do applies a command, which must be valid, and returns its result.
func (c *cluster) do(cmd fsm.Command) fsm.Result {
	a, err := c.Apply(cmd)
	if a.Result == nil {
		c.t.Fatal(err)
	}
	return *a.Result
}

// onEntry applies a log entry to the follower. It passes the entry's demand to the cluster's
// Leader, and its share pushes and recalls to the Leaders of the regions.
func (c *cluster) onEntry(entry []byte, out *fsm.Outcome) {
	_, err := c.follower.Apply(out.Index, entry, false)
	c.must(err)
	c.leader.RecordDemand(out.Now, out.Demands)
	for _, p := range out.Pushes {
		for _, r := range c.all {
			if r.parent == c && p.Edge == fsm.RegionEdgeID(r.name) && !r.repliesLost {
				r.leader.HandleSharePush(p.Policy, p.Key)
			}
		}
	}
	for _, notice := range out.Recalls {
		c.notices = append(c.notices, notice)
		for _, r := range c.all {
			switch {
			case r.parent != c || notice.EdgeID != fsm.RegionEdgeID(r.name) || r.repliesLost:
			case notice.Delegation != 0:
				id := fsm.DelegationID{Policy: notice.Policy, Key: notice.Key, Index: notice.Delegation}
				r.leader.HandleKeyRecall(fsm.DelegationRecall{DelegationID: id, Renews: notice.Renews})
			default:
				r.leader.HandleRecall(notice.Policy, notice.Key, notice.Return)
			}
		}
	}
}

func (c *cluster) load(backup []byte) *fsm.Machine {
	m, err := fsm.Restore(bytes.NewReader(backup))
	c.must(err)
	return m
}

// restart compares the follower with the leader, and then restores the follower from a snapshot.
func (c *cluster) restart() {
	c.must(c.Machine().Check())
	c.want("the digest of the follower of "+c.name, c.follower.Freeze().Digest(), c.Machine().Freeze().Digest())
	c.follower = c.load(c.Snapshot())
	_, live := c.Machine().Policies()
	_, loaded := c.follower.Policies()
	if c.parent != nil {
		c.want("the sums of its escrows after a restart", loaded, live)
	}
}

// restore recovers the cluster from a backup, and gives it the region's name at its parent.
func (c *cluster) restore(backup []byte) {
	c.recoverFrom(backup)
	if c.parent != nil {
		c.must(c.replaceAtParent())
	}
}

func (c *cluster) replaceAtParent() error {
	return c.parent.Commit(fsm.ChangeRegion{Action: fsm.ReplaceRegion, Name: c.name, Generation: c.Machine().Generation()})
}

// recoverFrom recovers the cluster from a backup. Its Raft terms restart at 1.
func (c *cluster) recoverFrom(backup []byte) {
	generation := c.Machine().NextGeneration(c.Now())
	c.follower, c.term = c.load(backup), 0
	c.elect()
	c.must(c.Recover(backup, fsm.Recover{Generation: generation, To: c.Now()}))
}

func (c *cluster) step(by clock.Millis) {
	c.must(c.Commit(fsm.Step{To: c.Now() + by}))
	c.ahead += by
}

// advance advances the virtual time by d, and runs the exchanges of all regions that become due.
func (tr *tree) advance(d clock.Millis) {
	for end := tr.now + d; tr.now < end; {
		tr.now += min(end-tr.now, max(10, d/200))
		tr.runExchanges()
	}
}

// runExchanges runs the exchanges of all regions that are due.
func (tr *tree) runExchanges() {
	for _, c := range tr.all {
		for n := 0; c.parent != nil && c.exchange(); n++ {
			if n > 10 {
				tr.t.Fatalf("%s asks without a pause: %+v", c.name, c.requests[len(c.requests)-1])
			}
		}
	}
}

// exchange runs the region's next exchange with its parent, and reports whether one was due.
func (c *cluster) exchange() bool {
	q, _, err := c.leader.Next()
	c.must(err)
	if q == nil {
		return false
	}
	c.requests, c.problem = append(c.requests, q), errors.New("lost")
	if !c.requestsLost {
		if to, r := c.parent.reply(q); !c.repliesLost {
			c.problem = r.Err
			if r.Err == nil {
				c.problem = c.leader.HandleReply(q, to, r)
			}
		}
	}
	if c.problem != nil {
		c.must(c.leader.HandleFailure(q, c.problem))
	} else if c.leader.HasStalePolicies() {
		c.must(c.leader.Mirror(c.parent.policies()))
	}
	return true
}

// reply sends a region's request to c through the wire format. The request names no parent, so the
// region itself must notice a response from the wrong cluster.
func (c *cluster) reply(q *Request) (escrow.Holder, *fsm.Result) {
	res, err := c.RegionExchange(context.Background(), wire.RegionExchangeRequest(&q.RegionExchange, ""))
	if err != nil {
		return escrow.Holder{}, &fsm.Result{Err: wire.RegionExchangeError(err)}
	}
	return wire.RegionExchangeResult(res)
}

func (c *cluster) policies() (version uint64, all []policy.Policy) {
	version, have := c.Machine().Policies()
	for _, p := range have {
		if p.Inherited || c.parent == nil {
			all = append(all, p.Policy)
		}
	}
	return version, all
}

// try makes one attempt at a command. It forwards the command to the parent if the region says so.
func (c *cluster) try(cmd fsm.Command) fsm.Result {
	r := c.do(cmd)
	switch {
	case !r.ForwardToRoot:
		return r
	case c.requestsLost:
		return fsm.Result{Err: region.ErrParentUnreachable}
	}
	c.forwarded++
	if wrapped, ok := cmd.(*fsm.OnBehalf); ok {
		cmd = wrapped.Command
	}
	return c.parent.try(fsm.OnBehalfOf(fsm.RegionOwner(c.name), cmd))
}

// call runs a command as the server does, which also waits for recalls. The region's leader gets its
// turn after the command.
func (c *cluster) call(cmd fsm.Command) fsm.Result {
	for end := c.now + 4000; c.now < end; c.advance(10) {
		if r := c.try(cmd); r.Wait == nil {
			c.runExchanges()
			return r
		}
	}
	c.t.Fatalf("%+v waits for ever in %s", cmd, c.name)
	return fsm.Result{}
}

// warm makes the key "k" busy in a region, at the cost of busyRequests credits. The key gets no home, like one that
// several sites use.
func (c *cluster) warm(name string) {
	for range busyRequests {
		c.must(c.call(check(name, 1, "k")).Err)
		for _, r := range c.all {
			r.leader.homes = newHomeTracker()
		}
	}
	c.want("whether "+c.name+" holds credits", c.Machine().Escrow(name, "k").Free > 0, true)
}

func check(name string, cost int64, keys ...string) *fsm.Charge {
	return fsm.NewCheck(name, cost, keys...)
}

// drain checks the key "k" until a check is denied or fails, and returns how many were allowed.
func (c *cluster) drain(name string) (n int) {
	for r := c.call(check(name, 1, "k")); r.Err == nil && r.Decisions[0].Allowed; r = c.call(check(name, 1, "k")) {
		n++
	}
	return n
}

// nextWindow advances the time until one second after the next multiple of length on the root's
// clock.
func (tr *tree) nextWindow(length clock.Millis) { tr.advance(length - tr.all[0].Now()%length + 1000) }
