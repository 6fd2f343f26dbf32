package bubble

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/transport"
)

const members = 3

func (c *cluster) names() (all []string) {
	for _, m := range c.members {
		all = append(all, m.id)
	}
	return all
}

// A cluster is one run: members, clients, the network, and the records from
// which it is judged.
type cluster struct {
	name    string
	subnet  int      // The members are at 10.0.subnet.*, and their clients in the next subnet.
	parent  *cluster // parent is nil unless the cluster is a region.
	dir     string
	swarm   swarm
	net     *memnet.Network
	members []*member
	clients []*client
	log     *slog.Logger
	lines   *lines
	began   time.Time
	storms  atomic.Int64
	clock   atomic.Int64 // the cluster clock as last seen
	acked   atomic.Uint64
	over    atomic.Bool
	procs   sync.WaitGroup // processes, the remains of dead ones included
	tasks   sync.WaitGroup // faults under way

	random sync.Mutex // guards rnd
	rnd    *rand.Rand

	mu          sync.Mutex // guards the rest
	stats       stats
	violations  []string
	records     []*record
	lastReplyAt []time.Time // newest response to each client
	digests     map[uint64]raftlog.ObservedDigest

	// Of the goroutine that runs the cluster:
	closers  []io.Closer // shutDown closes these clients.
	phases   check.Phases
	compared *check.Digests // by the cluster itself, at the end
	invoice  check.Verdict  // invoice is set only by runInvoice.
}

type stats struct {
	Seeds     int
	Simulated time.Duration
	Longest   time.Duration // longest recovery from a fault phase

	Entries, Exchanges, Failed, Windows                   int
	Leased, Reserved                                      int // units that edges admitted from leases, and reservations
	Faults, Crashes, EdgeCrashes, Fatal                   int
	Leaders, Restored, Steps, Digests, Reads, QuietPhases int
	StuckInRaft                                           int // goroutines that wait for raft for ever
}

func (s *stats) add(o stats) {
	s.Seeds += o.Seeds
	s.Simulated += o.Simulated
	for _, p := range []struct {
		to   *int
		from int
	}{
		{&s.Entries, o.Entries}, {&s.Exchanges, o.Exchanges}, {&s.Failed, o.Failed}, {&s.Leased, o.Leased}, {&s.Reserved, o.Reserved},
		{&s.Faults, o.Faults}, {&s.Crashes, o.Crashes}, {&s.EdgeCrashes, o.EdgeCrashes}, {&s.Fatal, o.Fatal},
		{&s.Leaders, o.Leaders}, {&s.Restored, o.Restored}, {&s.Steps, o.Steps}, {&s.Digests, o.Digests},
		{&s.QuietPhases, o.QuietPhases}, {&s.Reads, o.Reads}, {&s.Windows, o.Windows}, {&s.StuckInRaft, o.StuckInRaft},
	} {
		*p.to += p.from
	}
	s.Longest = max(s.Longest, o.Longest)
}

func (s stats) String() string {
	return fmt.Sprintf("%d seeds, %v simulated: %d entries, %d exchanges (%d more failed) in %d windows; %d units from leases, "+
		"%d reservations; %d faults, %d crashes, "+
		"%d edge crashes, %d fatal ends, %d leaders, %d restored, %d steps, %d digests compared, %d reads, %d calms, the longest %v",
		s.Seeds, s.Simulated.Round(time.Second), s.Entries, s.Exchanges, s.Failed, s.Windows, s.Leased, s.Reserved,
		s.Faults, s.Crashes, s.EdgeCrashes, s.Fatal, s.Leaders, s.Restored, s.Steps, s.Digests, s.Reads, s.QuietPhases,
		s.Longest.Round(time.Millisecond))
}

func newCluster(dir string, seed uint64) *cluster {
	rnd := rand.New(rand.NewPCG(seed, 1))
	c := &cluster{
		name: "bubble", dir: dir, swarm: drawSwarm(rnd), rnd: rnd, began: time.Now(),
		lines: &lines{to: io.Discard}, digests: make(map[uint64]raftlog.ObservedDigest),
	}
	c.stats.Seeds = 1
	c.log = slog.New(slog.NewTextHandler(c.lines, &slog.HandlerOptions{ReplaceAttr: c.sinceBegin}))
	c.net = memnet.New(memnet.Config{Latency: c.swarm.base, Jitter: c.swarm.jitter, Loss: c.swarm.loss, Seed: seed})
	for i := range members {
		c.members = append(c.members, c.newMember(i))
	}
	for i := range c.swarm.edges {
		c.clients = append(c.clients, &client{c: c, i: i, ip: fmt.Sprintf("10.0.1.%d", i+1), rnd: rand.New(rand.NewPCG(seed, uint64(3+i)))})
	}
	c.lastReplyAt = make([]time.Time, len(c.clients))
	return c
}

// sinceBegin replaces the date of a line by the time since the run began.
func (c *cluster) sinceBegin(groups []string, a slog.Attr) slog.Attr {
	if len(groups) == 0 && a.Key == slog.TimeKey {
		return slog.String(slog.TimeKey, fmt.Sprintf("%.6f", time.Since(c.began).Seconds()))
	}
	return a
}

// draw returns a number in [0, n).
func (c *cluster) draw(n int64) int64 {
	c.random.Lock()
	defer c.random.Unlock()
	return c.rnd.Int64N(n)
}

func (c *cluster) exp(mean float64) float64 {
	c.random.Lock()
	defer c.random.Unlock()
	return c.rnd.ExpFloat64() * mean
}

// do runs a part of a fault beside everything else.
func (c *cluster) do(f func()) { c.tasks.Go(f) }

// after is do, later.
func (c *cluster) after(d time.Duration, f func()) {
	c.do(func() {
		time.Sleep(d)
		f()
	})
}

func (c *cluster) count(n *int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	*n++
}

func (c *cluster) note(what, who string) { c.log.Info("### "+what, "at", who) }

const maxViolations = 20

func (c *cluster) violated(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	c.log.Error("### VIOLATION " + text)
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.violations) < maxViolations {
		c.violations = append(c.violations, fmt.Sprintf("at %v: %s", time.Since(c.began), text))
	}
}

// time is the clock of all records, and starts at 1.
func (c *cluster) time() history.Time { return history.Time(time.Since(c.began)) + 1 }

// replied takes down that a client had a response about an entry.
func (c *cluster) replied(client int, index uint64) {
	c.mu.Lock()
	c.stats.Exchanges++
	c.lastReplyAt[client] = time.Now()
	c.mu.Unlock()
	for {
		old := c.acked.Load()
		if index <= old || c.acked.CompareAndSwap(old, index) {
			return
		}
	}
}

// run alternates fault phases and quiet phases, and then checks the records.
func (c *cluster) run() {
	ctx, cancel := context.WithCancel(context.Background())
	c.phases.Boot = c.time()
	var watching, living sync.WaitGroup
	for _, m := range c.members {
		m.start()
	}
	c.bootstrap(ctx)
	watching.Go(func() { c.watch(ctx) })
	watching.Go(func() { c.read(ctx) })
	c.healAndWait(nil)
	alive, die := context.WithCancel(ctx)
	for _, k := range c.clients {
		living.Go(func() { k.live(alive) })
	}
	if c.swarm.keyPause > 0 {
		operator, finish := c.newKeyOperator()
		living.Go(func() {
			operator.Run(alive, c.swarm.keyPause)
			finish()
		})
	}
	if c.swarm.pending {
		living.Go(func() { c.reserve(alive) })
		time.Sleep(2 * time.Second) // The faults may leave no time for leases and reservations.
	}
	c.phases.Warm = c.time()
	c.phases.Faults = c.time()
	for range c.swarm.rounds {
		c.weather()
		c.phases.Healed = c.time()
		c.healAndWait(c.clients)
	}
	c.phases.Quiet = c.time()
	die()
	living.Wait()
	c.settle()
	cancel()
	watching.Wait()
	c.shutDown()
	c.stats.Simulated, c.phases.End = time.Since(c.began), c.time()
	if c.applied() > 0 {
		c.judge()
	}
}

// boot starts the members, bootstraps the cluster and waits until it serves.
func (c *cluster) boot() {
	for _, m := range c.members {
		m.start()
	}
	c.bootstrap(context.Background())
	c.healAndWait(nil)
}

// shutDown closes the clients, stops all members and waits for the faults that are still active.
func (c *cluster) shutDown() {
	for _, client := range c.closers {
		_ = client.Close() // Credits that cannot be returned only stay granted.
	}
	c.over.Store(true)
	for _, m := range c.members {
		c.do(m.stop)
	}
	c.tasks.Wait()
	c.procs.Wait()
}

// bootstrap makes one cluster of all members.
func (c *cluster) bootstrap(ctx context.Context) {
	f := transport.BootstrapConfig{Settings: c.swarm.settings, Policies: c.swarm.policies, Nodes: c.addresses(grpcPort)}
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	for {
		_, err := c.members[0].running().node.Bootstrap(ctx, f)
		if err == nil {
			return
		}
		c.log.Info("not bootstrapped yet", "err", err)
		if sleep(ctx, time.Second) != nil {
			c.violated("the cluster is not bootstrapped: %v", err)
			return
		}
	}
}

// weather runs a fault phase: it injects faults one after the other.
func (c *cluster) weather() {
	c.storms.Add(1)
	for end := time.Now().Add(c.swarm.storm); time.Now().Before(end); time.Sleep(c.gap(c.swarm.faultGap)) {
		f := c.swarm.faults[c.draw(int64(len(c.swarm.faults)))]
		c.note("fault", f.name)
		c.count(&c.stats.Faults)
		f.do(c)
	}
}

// recoveryTimeout is how long the cluster may take to recover once all faults are healed. Gossip
// retries lost members every 30 s, and nodes need gossip to find the leader's endpoint.
const recoveryTimeout = 90 * time.Second

// healAndWait heals everything and waits until all is well: every node is ready and has
// what is committed, and every client was answered.
func (c *cluster) healAndWait(clients []*client) {
	c.storms.Add(1)
	c.note("calm", "all")
	c.count(&c.stats.QuietPhases)
	since := time.Now()
	c.net.Heal()
	for _, m := range c.members {
		m.stall.Store(0)
		m.start()
	}
	var why string
	for time.Since(since) < recoveryTimeout {
		for _, m := range c.members {
			m.start() // one that was being stopped
		}
		why = c.unwell(since, clients)
		if why == "" {
			c.mu.Lock()
			c.stats.Longest = max(c.stats.Longest, time.Since(since))
			c.mu.Unlock()
			c.note("well", "all")
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
	c.violated("after %v of calm: %s", recoveryTimeout, why)
}

// unwell says what is not as it should be, "" if all is well.
func (c *cluster) unwell(since time.Time, clients []*client) string {
	leaders := 0
	var low, high uint64
	for i, m := range c.members {
		p := m.running()
		if p == nil {
			return m.id + " is down"
		}
		if err := p.node.CheckJoined(); err != nil {
			return fmt.Sprintf("%s is not ready: %v", m.id, err)
		}
		s := p.node.Status()
		if s.Leading {
			leaders++
		}
		high = max(high, s.AppliedIndex)
		if i == 0 || s.AppliedIndex < low {
			low = s.AppliedIndex
		}
	}
	if leaders != 1 {
		return fmt.Sprintf("%d nodes lead", leaders)
	}
	if high-low > 100 {
		return fmt.Sprintf("a node is %d entries behind", high-low)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, k := range clients {
		if c.lastReplyAt[k.i].Before(since) {
			return fmt.Sprintf("client %d had no answer", k.i)
		}
	}
	return ""
}

// settle has the replicas compared once more by the cluster itself.
func (c *cluster) settle() {
	for try := range 20 {
		time.Sleep(time.Second)
		p := c.leader().running()
		if p == nil || !p.node.Status().Leading {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		r, err := p.node.CompareDigests(ctx)
		cancel()
		// A node that restores a snapshot from after the entry has no digest there.
		if err == nil && !slices.ContainsFunc(r.Nodes, func(d transport.NodeDigest) bool { return d.Digest == "" }) {
			c.compared = &check.Digests{Index: r.Index, Nodes: make(map[string]string)}
			for _, n := range r.Nodes {
				c.compared.Nodes[n.ID] = n.Digest
			}
			return
		}
		c.log.Info("digests not compared", "try", try, "err", err)
	}
	c.violated("in 20 tries the replicas could not be compared")
}

// watch looks at every replica now and then.
func (c *cluster) watch(ctx context.Context) {
	for sleep(ctx, 250*time.Millisecond) == nil {
		for _, m := range c.members {
			if p := m.running(); p != nil {
				c.look(p)
			}
		}
	}
}

func (c *cluster) look(p *process) {
	r := p.node.Replica()
	now := r.Clock()
	if now < p.clock {
		c.violated("the clock of %s ran back from %d to %d", p.m.id, p.clock, now)
	}
	p.clock = max(p.clock, now)
	c.clock.Store(int64(max(now, clock.Millis(c.clock.Load()))))
	r.Query(func(m *fsm.Machine) {
		if err := m.Check(); err != nil {
			c.violated("%s: %v", p.m.id, err)
		}
	})
	v := r.Freeze()
	mine := raftlog.ObservedDigest{Node: p.m.id, Digest: v.Digest()}
	c.mu.Lock()
	other, known := c.digests[v.Index()]
	c.digests[v.Index()] = mine
	if known {
		c.stats.Digests++
	}
	c.mu.Unlock()
	if known && other.Digest != mine.Digest {
		c.violated("after entry %d %s and %s differ", v.Index(), other.Node, mine.Node)
	}
}

// read reads linearizably at any node: it sees whatever was acknowledged before.
func (c *cluster) read(ctx context.Context) {
	for sleep(ctx, c.gap(200*time.Millisecond)) == nil {
		p := c.any().running()
		if p == nil {
			continue
		}
		before := c.acked.Load()
		asking, cancel := context.WithTimeout(ctx, time.Second)
		err := p.node.ReadBarrier(asking)
		cancel()
		if err != nil {
			continue
		}
		var index uint64
		p.node.Replica().Query(func(m *fsm.Machine) { index = m.Index() })
		c.count(&c.stats.Reads)
		if index < before {
			c.violated("a read at %s sees entry %d, %d was acknowledged before", p.m.id, index, before)
		}
	}
}

// lines are what everybody logs.
type lines struct {
	mu  sync.Mutex // guards the rest
	to  io.Writer
	led int // how often somebody began to lead
	put int // and restored a snapshot
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if bytes.Contains(b, []byte("msg=leading")) {
		l.led++
	}
	if bytes.Contains(b, []byte("restored from snapshot")) {
		l.put++
	}
	return l.to.Write(b)
}

// sleep waits for d. It returns the error of ctx if ctx ends first.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
