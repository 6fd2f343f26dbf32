package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// The rows of the report that show how long a cluster accepts no write.
const (
	afterKill     = "tkcoord, leader killed"
	afterHang     = "tkcoord, leader hangs"
	etcdAfterHang = "etcd, leader hangs"
)

// outageRow reports the median and the longest of some outages.
func outageRow(name string, outages []time.Duration) Row {
	return Row{
		Name: name, Value: ms(slices.Max(outages)), Unit: "ms at worst", P50: ms(quantile(outages, 0.5)), Samples: len(outages),
	}
}

// failover kills the leader again and again and measures how long it takes until
// something new is granted, while an edge with prefetched credits goes on
// admitting.
func (c *Config) failover(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "failover")
	if err != nil {
		return err
	}
	defer cl.stop()
	w, err := startProbeEdge(ctx, cl.Addresses())
	if err != nil {
		return err
	}
	defer w.stop()
	prober := newEdgeState("prober", benchPolicy, []string{"probe"})
	var outages []time.Duration
	for kill := range c.Kills {
		lead, err := cl.leader(ctx)
		if err != nil {
			return err
		}
		if err := cl.probe(ctx, prober, nil); err != nil {
			return fmt.Errorf("before kill %d: %w", kill+1, err)
		}
		at := time.Now()
		if err := lead.Kill(); err != nil {
			return err
		}
		if err := cl.probe(ctx, prober, lead); err != nil {
			return fmt.Errorf("after kill %d: %w", kill+1, err)
		}
		outages = append(outages, time.Since(at))
		if err := lead.Start(); err != nil {
			return err
		}
		if err := cl.awaitServing(ctx); err != nil {
			return err
		}
		if (kill+1)%10 == 0 {
			c.logf("killed the leader %d of %d times, slowest new grant after %v",
				kill+1, c.Kills, quantile(outages, 1).Round(time.Millisecond))
		}
	}
	admitted, denied := w.counts()
	row := outageRow(afterKill, outages)
	row.Note = fmt.Sprintf("an edge with a lease admitted %d requests meanwhile, and denied %d", admitted, denied)
	r.Rows = append(r.Rows, row)
	return nil
}

// probe asks for a new grant at each node but one in turn until one gives it.
func (cl *cluster) probe(ctx context.Context, e *edgeState, except *local.Node) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	var last error
	for {
		for _, n := range cl.Nodes {
			if n == except {
				continue
			}
			try, stop := context.WithTimeout(ctx, 250*time.Millisecond)
			last = e.exchange(try, tkcoordv1.NewEdgeClient(n.Conn))
			stop()
			if last == nil {
				return nil
			}
		}
		select {
		case <-ctx.Done():
			return errors.Join(errors.New("nothing was granted"), last)
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// A probeEdge is an edge that admits a thousand times a second.
type probeEdge struct {
	edge             *edge.Edge
	cancel           context.CancelFunc
	done             chan struct{}
	admitted, denied int
}

func startProbeEdge(ctx context.Context, nodes []string) (*probeEdge, error) {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.EdgeID = nodes, "witness"
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	l := e.Limiter(benchPolicy)
	if d, err := l.Check(ctx, "witness", 1); err != nil || !d.Allowed {
		return nil, errors.Join(fmt.Errorf("first check: %+v: %w", d, err), e.Close())
	}
	ctx, cancel := context.WithCancel(ctx)
	w := &probeEdge{edge: e, cancel: cancel, done: make(chan struct{})}
	warm := make(chan struct{})
	go func() {
		defer close(w.done)
		t := time.NewTicker(time.Millisecond)
		defer t.Stop()
		begin := time.Now()
		for counting := false; ; {
			select {
			case <-ctx.Done():
				return
			case <-t.C:
			}
			if !counting && time.Since(begin) > warmUp {
				w.admitted, w.denied, counting = 0, 0, true
				close(warm)
			}
			if ok, _ := l.TryAllow("witness", 1); ok {
				w.admitted++
			} else {
				w.denied++
			}
		}
	}()
	select {
	case <-warm:
	case <-ctx.Done():
	}
	return w, nil
}

// warmUp is how long the probe edge may take to learn its demand. The first requests for a key find
// no credits.
const warmUp = 4 * time.Second

// counts ends the traffic and returns what became of it.
func (w *probeEdge) counts() (admitted, denied int) {
	w.cancel()
	<-w.done
	return w.admitted, w.denied
}

func (w *probeEdge) stop() {
	w.cancel()
	<-w.done
	_ = w.edge.Close() // the cluster is going away
}
