package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport/internal/rafttest"
)

// A proposing node is a raft node without disk or network, with the real state
// machine and a proposer before it.
type proposing struct {
	*rafttest.Node
	*Proposer
	replica *Replica
	now     atomic.Int64 // source of stamps; incremented at each read
	stop    func()       // ends the proposer's leadership
	delay   func()       // called before raft takes an entry, if not nil
}

// newProposing starts n connected nodes. The first is the leader and has applied an fsm.Bootstrap
// command. Every node's Proposer accepts commands, as if its node were the leader.
func newProposing(t testing.TB, n int, setup func(*rafttest.Node, *ProposerConfig)) []*proposing {
	t.Helper()
	var nodes []*proposing
	var mem rafttest.Cluster
	var members raft.Configuration
	for i := range n {
		p := &proposing{Node: rafttest.NewNode(i)}
		cfg := DefaultProposerConfig()
		if setup != nil {
			setup(p.Node, &cfg)
		}
		id := uint64(i + 1)
		quiet := slog.New(slog.DiscardHandler)
		p.replica = NewReplica(quiet, NewClusterClock(SystemClocks()), id, func(err error) { t.Error(err) })
		apply := func(b []byte, d time.Duration) raft.ApplyFuture {
			if p.delay != nil {
				p.delay()
			}
			return p.Raft.Apply(b, d)
		}
		p.Proposer = NewProposer(cfg, id, apply, func() clock.Millis { return clock.Millis(p.now.Add(1)) })
		nodes, mem = append(nodes, p), append(mem, p.Node)
		members.Servers = append(members.Servers, raft.Server{ID: p.Config.LocalID, Address: p.Address})
	}
	for i, p := range nodes {
		mem.Connect(i)
		var err error
		p.Raft, err = raft.NewRaft(&p.Config, p.replica, p.Logs, p.Stable, p.Snapshots, p.Transport)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		p.setAccepting(true)
		go func() {
			defer close(ended)
			p.Proposer.lead(ctx)
		}()
		p.stop = func() { cancel(); <-ended }
		t.Cleanup(func() {
			p.Shutdown().Error()
			p.stop()
			p.Transport.Close()
		})
	}
	if err := nodes[0].BootstrapCluster(members).Error(); err != nil {
		t.Fatal(err)
	}
	mem.Elect(t, 0)
	nodes[0].must(t, fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings()})
	return nodes
}

func memOf(nodes []*proposing) (mem rafttest.Cluster) {
	for _, p := range nodes {
		mem = append(mem, p.Node)
	}
	return mem
}

// must proposes a command and fails the test if the command is refused.
func (p *proposing) must(t testing.TB, c fsm.Command) Applied {
	t.Helper()
	a, err := p.Propose(t.Context(), c)
	err = errors.Join(err, a.Err)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// session returns a command with a distinguishable result, because each edge gets its own session
// number.
func session(edge string) *fsm.Exchange {
	return &fsm.Exchange{EdgeID: edge, Incarnation: 1, Seq: 1}
}

func (p *proposing) edges() (n int) {
	p.replica.Query(func(m *fsm.Machine) { _, n = m.Sizes() })
	return n
}

func namesField(err error, field string) bool {
	f, ok := errors.AsType[*fsm.FieldError](err)
	return ok && f.Field == field
}

// A command that is refused before it is proposed left no trace: the log is as
// long as before, and the error says that nothing was proposed.
func TestProposeRefuses(t *testing.T) {
	big := func(bytes int) *fsm.Exchange {
		x := session("e")
		for len(fsm.Encode(x)) <= bytes {
			x.Leases = append(x.Leases, fsm.LeaseRequest{Policy: "p", Key: strings.Repeat("k", fsm.MaxKeyLen)})
		}
		return x
	}
	n := newProposing(t, 3, func(_ *rafttest.Node, c *ProposerConfig) { c.MaxBytes = 4096 })
	lead, follower := n[0], n[1]
	before := lead.LastIndex()
	refused := func(name string, p *proposing, c fsm.Command, want error, text string) {
		t.Helper()
		_, err := p.Propose(t.Context(), c)
		if !errors.Is(err, want) || errors.Is(err, ErrOutcomeUnknown) || !strings.Contains(err.Error(), text) {
			t.Errorf("%s: Propose = %v, want %v with %q", name, err, want, text)
		}
	}
	refused("raft does not lead", follower, session("e"), ErrNotLeader, "node is not the leader")
	if _, err := lead.Propose(t.Context(), fsm.Policies{Delete: []string{strings.Repeat("x", 1000)}}); !namesField(err, "delete[0]") {
		t.Errorf("out of range: Propose = %v, want a FieldError about delete[0]", err)
	}
	refused("too large", lead, big(4096), ErrTooLarge, "at most 4096 fit into an entry")
	lead.stop()
	refused("leadership ended", lead, session("e"), ErrNotLeader, "")
	fresh := NewProposer(DefaultProposerConfig(), 9, lead.Raft.Apply, func() clock.Millis { return 0 })
	if _, err := fresh.Propose(t.Context(), session("e")); !errors.Is(err, ErrNotLeader) {
		t.Errorf("never led: Propose = %v, want ErrNotLeader", err)
	}
	if last := lead.LastIndex(); last != before || lead.edges() != 0 {
		t.Errorf("the log went from %d to %d and there are %d edges, want none of it", before, last, lead.edges())
	}
}

// When leadership ends, queued commands are refused at once, although the entry in flight has no outcome yet.
func TestQueuedCommandsDoNotAwaitLastEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHeldRaft(t)
		p := NewProposer(DefaultProposerConfig(), 1, h.apply, fixedStamp)
		leading, stepDown := context.WithCancel(t.Context())
		p.setAccepting(true)
		go p.lead(leading)
		results := make(chan error, 2)
		for _, name := range []string{"in flight", "queued"} {
			go func() {
				_, err := p.Propose(t.Context(), session(name))
				results <- err
			}()
			synctest.Wait()
		}
		stepDown()
		steppedDown := time.Now()
		if err := <-results; !errors.Is(err, ErrNotLeader) || time.Since(steppedDown) > 0 {
			t.Errorf("the first result is %v after %v, want ErrNotLeader at once", err, time.Since(steppedDown))
		}
		h.release(0)
		if err := <-results; err != nil {
			t.Errorf("the command in flight: %v", err)
		}
	})
}

// While an entry is in flight, commands wait in a queue. A caller that gives up while its
// command is queued learns that nothing was proposed.
func TestProposeQueue(t *testing.T) {
	queueing(t, DefaultProposerConfig(), fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
		ctx, cancel := context.WithCancelCause(t.Context())
		why := errors.New("the caller hung up")
		var gone, stays error
		var wait sync.WaitGroup
		wait.Go(func() { _, gone = p.Propose(ctx, session("e0")) })
		synctest.Wait()
		wait.Go(func() { _, stays = p.Propose(t.Context(), session("e1")) })
		synctest.Wait()
		cancel(why)
		synctest.Wait()
		if !errors.Is(gone, ErrNotProposed) || !errors.Is(gone, why) || errors.Is(gone, ErrOutcomeUnknown) {
			t.Errorf("the caller that gave up: %v, want ErrNotProposed and its cause", gone)
		}
		h.release(0)
		synctest.Wait()
		if e := h.seen(); len(e) != 2 || len(e[1].Commands) != 1 || e[1].Commands[0].(*fsm.Exchange).EdgeID != "e1" {
			t.Errorf("entries %+v, want the first and one with e1 alone", e)
		}
		h.release(1)
		wait.Wait()
		if stays != nil {
			t.Errorf("the caller that waited: %v", stays)
		}
	})
}

// A caller that gives up after its batch was submitted gets ErrOutcomeUnknown.
func TestProposeAbandonedAfterSubmit(t *testing.T) {
	queueing(t, DefaultProposerConfig(), fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
		h.release(0)
		ctx, cancel := context.WithCancel(t.Context())
		got := make(chan error, 1)
		go func() {
			_, err := p.Propose(ctx, session("e"))
			got <- err
		}()
		synctest.Wait()
		cancel()
		if err := <-got; !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, context.Canceled) || errors.Is(err, ErrNotProposed) {
			t.Errorf("Propose = %v, want ErrOutcomeUnknown and the cause", err)
		}
		h.release(1)
		synctest.Wait()
		if _, edges := h.machine.Sizes(); edges != 2 {
			t.Errorf("%d edges: the command took effect all the same, want 2", edges)
		}
	})
}

// A leader that has lost its followers is deposed. Its proposed entries may or may not be in the
// next leader's log, so their callers get ErrOutcomeUnknown.
func TestProposeLeadershipLost(t *testing.T) {
	n := newProposing(t, 3, nil)
	c := memOf(n)
	c.Settle(t)
	c.Cut(0)
	last, ctx := c[0].LastIndex(), soon(t)
	outcome := make(chan error, 1)
	go func() {
		_, err := n[0].Propose(ctx, session("e"))
		outcome <- err
	}()
	rafttest.PollUntil(t, "the leader has appended the proposal", func() bool { return c[0].LastIndex() > last })
	c.Elect(t, 1)
	c.Connect(0)
	if err := <-outcome; !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, raft.ErrLeadershipLost) {
		t.Errorf("Propose = %v, want ErrOutcomeUnknown", err)
	}
}

// An entry waits for Raft while another node is briefly the leader. The entry carries a stamp from
// the old term, so if Raft appends it in the new term, no replica may apply it.
func TestProposeLeadershipRegained(t *testing.T) {
	t.Parallel() // it mostly waits
	n := newProposing(t, 3, nil)
	waits, goOn := make(chan struct{}), make(chan struct{})
	n[0].term = n[0].CurrentTerm()
	n[0].delay = func() { close(waits); <-goOn }
	outcome := make(chan error)
	go func() {
		_, err := n[0].Propose(t.Context(), session("late"))
		outcome <- err
	}()
	<-waits
	for _, next := range []int{1, 0} {
		memOf(n).Settle(t)
		memOf(n).Elect(t, next)
	}
	close(goOn)
	if err := <-outcome; !errors.Is(err, ErrNotLeader) {
		t.Errorf("Propose = %v, want ErrNotLeader", err)
	}
	if err := n[0].Barrier(0).Error(); err != nil || n[0].edges() != 0 {
		t.Errorf("%d edges have a session (%v), want none", n[0].edges(), err)
	}
}

// A command that the state machine rejects still has a result with a log index.
func TestProposeAppliedAndRefused(t *testing.T) {
	lead := newProposing(t, 1, nil)[0]
	a, err := lead.Propose(t.Context(), fsm.Policies{Delete: []string{"none"}})
	if err != nil || !errors.Is(a.Err, fsm.ErrUnknownPolicy) || a.Index == 0 || a.Now == 0 {
		t.Errorf("Propose = %+v, %v; want ErrUnknownPolicy in a result with index and clock", a, err)
	}
}

// When Raft shuts down, every waiting caller gets a reply, and every reported success is real.
func TestProposeShutdownUnderLoad(t *testing.T) {
	lead := newProposing(t, 1, func(_ *rafttest.Node, c *ProposerConfig) { c.MaxCommands = 7 })[0]
	const callers = 200
	var ok, unknown, refused, edges atomic.Int64
	var wait sync.WaitGroup
	for range callers {
		wait.Go(func() {
			for {
				_, err := lead.Propose(t.Context(), session(fmt.Sprint(edges.Add(1))))
				switch {
				case err == nil:
					ok.Add(1)
					continue
				case errors.Is(err, ErrOutcomeUnknown):
					unknown.Add(1)
				case errors.Is(err, ErrNotLeader):
					refused.Add(1)
				default:
					t.Errorf("Propose = %v", err)
				}
				return
			}
		})
	}
	rafttest.PollUntil(t, "commands flow", func() bool { return ok.Load() > callers })
	if err := lead.Shutdown().Error(); err != nil {
		t.Fatal(err)
	}
	lead.stop() // as the node does once raft has ended
	all := make(chan struct{})
	go func() { wait.Wait(); close(all) }()
	select {
	case <-all:
	case <-time.After(10*time.Second + futureGrace):
		t.Fatalf("%d callers wait for ever", callers-unknown.Load()-refused.Load())
	}
	if got := int64(lead.edges()); got < ok.Load() || got > ok.Load()+unknown.Load() {
		t.Errorf("%d commands took effect: %d succeeded, %d are unknown", got, ok.Load(), unknown.Load())
	}
	t.Logf("%d applied, then %d unknown and %d refused", ok.Load(), unknown.Load(), refused.Load())
}

// Commands that arrive while an entry is in flight go into the next ones, in
// order, within the bounds, and each caller gets the result of its own.
func TestBatches(t *testing.T) {
	size := len(fsm.Encode(session("e000")))
	byCount, byBytes := DefaultProposerConfig(), DefaultProposerConfig()
	byCount.MaxCommands, byBytes.MaxBytes = 8, 8*size+size/2
	for name, cfg := range map[string]ProposerConfig{"commands": byCount, "bytes": byBytes} {
		t.Run(name, func(t *testing.T) {
			queueing(t, cfg, fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
				const callers = 100
				var wait sync.WaitGroup
				got := make([]Applied, callers)
				for i := range callers {
					wait.Go(func() {
						var err error
						got[i], err = p.Propose(t.Context(), session(fmt.Sprintf("e%03d", i)))
						if err != nil {
							t.Error(err)
						}
					})
					synctest.Wait() // so that they come in order
				}
				for i := 0; i < len(h.seen()); i++ {
					h.release(i)
					synctest.Wait()
				}
				wait.Wait()
				for i, e := range h.seen() {
					full := i > 0 && i < len(h.seen())-1
					if n := len(e.Commands); n > 8 || full && n != 8 {
						t.Errorf("entry %d has %d commands, want 8", i, n)
					}
				}
				for i, a := range got {
					// Sessions are numbered in the order of the log, after "first".
					if want := uint64(i + 2); uint64(a.Session) != want || a.Index != 3+uint64(i/8) {
						t.Errorf("caller %d got session %d of entry %d, want %d of %d", i, a.Session, a.Index, want, 3+i/8)
					}
				}
			})
		})
	}
}

// The clock is read after the batch is closed, so a command that arrives during the read goes into
// the next entry. If it joined this entry, its stamp could be earlier than the time at which it was
// sent, and its edge could spend credits after their window has ended.
func TestStampIsReadAfterBatchIsClosed(t *testing.T) {
	var late func() // runs while the clock is read for the second entry
	stamps := clock.Millis(0)
	stamp := func() clock.Millis {
		stamps++
		if stamps == 2 {
			late()
		}
		return stamps
	}
	queueing(t, DefaultProposerConfig(), stamp, func(t *testing.T, p *Proposer, h *heldRaft) {
		var wait sync.WaitGroup
		propose := func(edge string) {
			wait.Go(func() {
				if _, err := p.Propose(t.Context(), session(edge)); err != nil {
					t.Error(err)
				}
			})
		}
		late = func() {
			propose("late")
			time.Sleep(time.Second) // in the bubble: until it has been queued
		}
		propose("early")
		synctest.Wait()
		for i := 0; i < len(h.seen()); i++ {
			h.release(i)
			time.Sleep(2 * time.Second)
		}
		wait.Wait()
		e := h.seen()
		if len(e) != 3 || len(e[1].Commands) != 1 || e[1].Stamp != 2 || len(e[2].Commands) != 1 || e[2].Stamp != 3 {
			t.Fatalf("entries %+v, want early alone under stamp 2, late under 3", e)
		}
		if id := e[2].Commands[0].(*fsm.Exchange).EdgeID; id != "late" {
			t.Errorf("the third entry is of edge %s, want late", id)
		}
	})
}

// All commands of an entry see the same cluster clock. So a command's result reports the clock at
// which it was decided, and a retry reports the same clock.
func TestStepBeginsItsEntry(t *testing.T) {
	queueing(t, DefaultProposerConfig(), fixedStamp, func(t *testing.T, p *Proposer, h *heldRaft) {
		var wait sync.WaitGroup
		for _, cmd := range []fsm.Command{session("a"), session("b"), fsm.Step{To: 1 << 40}, session("c")} {
			wait.Go(func() {
				if _, err := p.Propose(t.Context(), cmd); err != nil {
					t.Error(err)
				}
			})
			synctest.Wait() // so that they come in order
		}
		for i := 0; i < len(h.seen()); i++ {
			h.release(i)
			synctest.Wait()
		}
		wait.Wait()
		for i, e := range h.seen() {
			for at, cmd := range e.Commands {
				if _, steps := cmd.(fsm.Step); steps != (i == 2 && at == 0) {
					t.Errorf("command %d of entry %d is %T", at, i, cmd)
				}
			}
		}
		if n := len(h.seen()); n != 3 {
			t.Errorf("%d entries, want first, a with b, and the step with c", n)
		}
	})
}

// A command with policies may be larger than other entries, up to a bound of its own.
func TestProposeLargest(t *testing.T) {
	const maxPolicyBytes = 8192
	lead := newProposing(t, 1, func(_ *rafttest.Node, c *ProposerConfig) { c.MaxBytes, c.MaxPolicyBytes = 4096, maxPolicyBytes })[0]
	var c fsm.Policies
	for len(fsm.Encode(c)) <= maxPolicyBytes {
		c.Put = append(c.Put, policy.Policy{
			Name: strings.Repeat("p", len(c.Put)+1), Strategy: policy.FixedWindow, Limit: 1, MaxKeys: 1, Cadence: testCadence,
		})
	}
	if _, err := lead.Propose(t.Context(), c); !errors.Is(err, ErrTooLarge) {
		t.Errorf("Propose = %v, want ErrTooLarge", err)
	}
	c.Put = c.Put[:len(c.Put)-1]
	lead.must(t, c)
}

// ProposeAll returns for each command, in order, the reply that Propose would have returned. A
// refused command does not affect the others.
func TestProposeAll(t *testing.T) {
	n := newProposing(t, 1, func(_ *rafttest.Node, c *ProposerConfig) { c.MaxBytes = 4096 })[0]
	big := session("big")
	for len(fsm.Encode(big)) <= 4096 {
		big.Leases = append(big.Leases, fsm.LeaseRequest{Policy: "p", Key: strings.Repeat("k", fsm.MaxKeyLen)})
	}
	all := n.ProposeAll(t.Context(), requestsFor(session("a"), session(""), big, fsm.Policies{Delete: []string{"none"}}, session("b")), 0)
	switch {
	case len(all) != 5:
		t.Fatalf("%d replies to 5 commands", len(all))
	case all[0].Err != nil || all[4].Err != nil || all[0].Applied.Session == all[4].Applied.Session:
		t.Errorf("the good ones: %+v and %+v, want two sessions", all[0], all[4])
	case !namesField(all[1].Err, "edge_id"):
		t.Errorf("out of range: %v", all[1].Err)
	case !errors.Is(all[2].Err, ErrTooLarge):
		t.Errorf("too large: %v", all[2].Err)
	case all[3].Err != nil || !errors.Is(all[3].Applied.Err, fsm.ErrUnknownPolicy):
		t.Errorf("applied and refused: %+v", all[3])
	case n.edges() != 2:
		t.Errorf("%d sessions, want 2", n.edges())
	}
	done, cancel := context.WithCancel(t.Context())
	cancel()
	for i, r := range n.ProposeAll(done, requestsFor(session("c"), session("d")), 0) {
		if r.Err != nil && !errors.Is(r.Err, ErrNotProposed) && !errors.Is(r.Err, ErrOutcomeUnknown) {
			t.Errorf("command %d of a caller that has gone: %v", i, r.Err)
		}
	}
	n.stop()
	for i, r := range n.ProposeAll(t.Context(), requestsFor(session("e"), session("f")), 0) {
		if !errors.Is(r.Err, ErrNotLeader) {
			t.Errorf("command %d after leadership: %v, want ErrNotLeader", i, r.Err)
		}
	}
}
