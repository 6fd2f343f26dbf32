package quota

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/policy"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
)

// A world simulates three nodes and several Envoys that share one budget, on virtual time.
type world struct {
	t       *testing.T
	cluster *fakecluster.Cluster
	begin   time.Time // the start of a window
	limit   int
	length  time.Duration
	seed    uint64

	mu       sync.Mutex // guards the fields below and the Envoys
	nodes    [3]*node
	envoys   []*fakeEnvoy
	windows  map[int]*tally
	messages int
	over     bool
}

// A tally holds the counts of one window.
type tally struct {
	offered, admitted int // requests in the window
	assigned, spent   int // tokens that were sent in the window
	spentLate         int // tokens that arrived in time and were spent after the window
}

type node struct {
	*Service
	ctx     context.Context
	cancel  context.CancelFunc
	streams sync.WaitGroup
}

func fileOf(limit int, length time.Duration) string {
	return fmt.Sprintf("policies:\n  p: { strategy: fixedWindow, limit: %d, period: %dms }\n", limit, length.Milliseconds())
}

// inWorld runs f, and then checks G7.
func inWorld(t *testing.T, limit int, length time.Duration, f func(t *testing.T, w *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{
			t: t, cluster: fakecluster.FromFile(t, fileOf(limit, length)), begin: time.Now(), limit: limit, length: length,
			windows: map[int]*tally{},
		}
		for i := range w.nodes {
			w.start(i)
		}
		defer w.end()
		f(t, w)
	})
}

func (w *world) end() {
	w.run(0)
	w.do(func() { w.over = true })
	for _, n := range w.nodes {
		n.kill()
	}
	for i, x := range w.windows {
		if x.spent > w.limit || x.assigned > w.limit && w.length < 30*time.Second {
			w.t.Errorf("G7 volume: window %d: %+v under a limit of %d", i, *x, w.limit)
		}
		if x.spentLate > 0 {
			w.t.Errorf("G7 time: window %d: %+v", i, *x)
		}
	}
}

func (w *world) do(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.over {
		f()
	}
}

func (w *world) after(d time.Duration, f func()) { time.AfterFunc(d, func() { w.do(f) }) }

// run advances the clock and returns how many requests were admitted in that time.
func (w *world) run(d time.Duration) int {
	admitted := func() (n int) {
		w.do(func() {
			for _, e := range w.envoys {
				e.advance()
				n += e.admitted
			}
		})
		return n
	}
	before := admitted()
	time.Sleep(d)
	synctest.Wait()
	return admitted() - before
}

func (w *world) windowAt(t time.Time) *tally {
	i := int(t.Sub(w.begin) / w.length)
	if w.windows[i] == nil {
		w.windows[i] = new(tally)
	}
	return w.windows[i]
}

// used returns the admitted requests as a percentage of those that could have been admitted. It
// covers the completed windows, starting at the given window.
func (w *world) used(from int) float64 {
	admitted, possible := 0, 0
	w.do(func() {
		for i := from; i < int(time.Since(w.begin)/w.length); i++ {
			admitted, possible = admitted+w.windows[i].admitted, possible+min(w.windows[i].offered, w.limit)
		}
	})
	return 100 * float64(admitted) / float64(possible)
}

func (w *world) policies() map[string]*policy.Policy {
	all, _ := w.cluster.Policies()
	byName := map[string]*policy.Policy{}
	for _, p := range all {
		byName[p.Name] = p
	}
	return byName
}

func (w *world) change(file string, deleted ...string) {
	w.cluster.ApplyFile(w.t, file, deleted...)
	for _, n := range w.nodes {
		n.SetPolicies(w.policies())
	}
}

func (w *world) start(i int) {
	cfg := DefaultConfig()
	cfg.Edge.EdgeID, cfg.Exchange, cfg.Edge.Logger = fmt.Sprint("n", i), w.cluster.Exchange, slog.New(slog.DiscardHandler)
	s, err := New(cfg)
	if err != nil {
		w.t.Fatal(err)
	}
	s.SetPolicies(w.policies())
	n := &node{Service: s}
	n.ctx, n.cancel = context.WithCancel(context.Background())
	w.do(func() { w.nodes[i] = n })
}

func (w *world) restart(i int) {
	old := w.nodes[i]
	w.start(i)
	old.kill()
}

func (n *node) kill() {
	n.cancel()
	n.streams.Wait()
	n.Close()
}

func (n *node) connect(e *fakeEnvoy) *link {
	l := &link{envoy: e, reports: make(chan *envoyv1.UsageReports, 100), up: time.Now(), down: time.Now()}
	l.ctx, l.cut = context.WithCancel(n.ctx)
	n.streams.Go(func() {
		_ = n.Serve(l.ctx, l, "", func(policy string) bool { return policy != "forbidden" })
		e.do(func() { l.carry(&l.down, l.cut) })
	})
	return l
}

func idOf(entries ...string) *envoyv1.BucketId {
	id := &envoyv1.BucketId{Bucket: map[string][]byte{}}
	for i := 0; i < len(entries); i += 2 {
		id.Bucket[entries[i]] = []byte(entries[i+1])
	}
	return id
}

// envoy starts an Envoy that connects to the next node.
func (w *world) envoy(rate float64, change ...func(*fakeEnvoy)) (e *fakeEnvoy) {
	w.do(func() {
		i := len(w.envoys)
		e = &fakeEnvoy{
			world: w, node: i % len(w.nodes), id: idOf("policy", "p", "key", "k"), delay: 2 * time.Millisecond,
			random: rand.New(rand.NewPCG(w.seed, uint64(i))),
		}
		for _, f := range change {
			f(e)
		}
		w.envoys = append(w.envoys, e)
		e.setRate(rate)
	})
	return e
}
