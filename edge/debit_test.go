package edge

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// served returns what the cluster counted for a key under policy p.
func (b *bubble) served(key string) int64 {
	for x := range b.freeze().Meters {
		if x.Key == key {
			return int64(x.Served)
		}
	}
	return 0
}

// TestDebitsCountOnce loses responses after the cluster has counted the debit, both singly and for
// longer than the edge retries. Admitted tokens must be counted once.
func TestDebitsCountOnce(t *testing.T) {
	for seed := range uint64(8) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			inBubble(t, func(t *testing.T, b *bubble) {
				r := rand.New(rand.NewPCG(seed, 5))
				var mute time.Time                     // No response arrives before this time.
				lost := rand.New(rand.NewPCG(seed, 6)) // The edge's goroutines use this one at a time.
				deaf := func() bool {
					if now := time.Now(); now.After(mute.Add(time.Second)) && lost.IntN(20) == 0 {
						mute = now.Add(time.Duration(lost.IntN(10_000)) * time.Millisecond)
					}
					return lost.IntN(5) == 0 || time.Now().Before(mute)
				}
				m := b.meter(r.Int64N(10), func(c *Config) { c.Fail = FailOpen })
				b.cluster.mu.Lock()
				b.dropsResponse = deaf
				b.cluster.mu.Unlock()
				passed, failed := int64(0), 0
				for range 500 {
					n := 1 + r.Int64N(9)
					d, err := m.Debit(t.Context(), "k", n)
					if !d.Allowed {
						t.Fatalf("%+v, %v", d, err)
					}
					passed += n
					if err != nil {
						failed++
					}
					time.Sleep(time.Duration(r.IntN(100)) * time.Millisecond)
				}
				b.cluster.mu.Lock()
				b.dropsResponse = nil
				b.cluster.mu.Unlock()
				time.Sleep(time.Second)
				if err := m.edge.Close(); err != nil { // Close returns the meter's block.
					t.Fatal(err)
				}
				if got := b.served("k"); got != passed || failed == 0 {
					t.Errorf("%d tokens passed, %d were counted; %d debits had no answer", passed, got, failed)
				}
			}, metering("p", 1_000_000, time.Hour))
		})
	}
}

// A debitService counts debits like a cluster whose nodes all know the idempotency keys. If die is
// set, it crashes after counting a debit and before responding.
type debitService struct {
	throttlekitv1.UnimplementedRateLimiterServer
	cluster *debitCluster
	die     func()
}

type debitCluster struct {
	mu    sync.Mutex // guards the rest
	known map[string]bool
	total int64
}

func (d *debitService) Debit(ctx context.Context, r *throttlekitv1.DebitRequest) (*throttlekitv1.DebitResponse, error) {
	d.cluster.mu.Lock()
	defer d.cluster.mu.Unlock()
	if r.IdempotencyKey == "" || !d.cluster.known[r.IdempotencyKey] {
		d.cluster.known[r.IdempotencyKey] = true
		d.cluster.total += r.Tokens
	}
	if d.die != nil {
		d.die()
	}
	_ = grpc.SetHeader(ctx, metadata.Pairs(reason.ResponseToHeader, "test "+r.IdempotencyKey))
	return &throttlekitv1.DebitResponse{
		Decision: &throttlekitv1.Decision{Allowed: true, Limit: 1000, Remaining: 900, ResetAt: time.Now().Add(time.Hour).UnixMilli()},
	}, nil
}

// TestDebitOutlivesItsNode kills a node after it has counted a debit. Another node must respond,
// and the debit must not be counted twice.
func TestDebitOutlivesItsNode(t *testing.T) {
	for range 4 { // an edge begins at a random node
		cluster := &debitCluster{known: make(map[string]bool)}
		var addresses []string
		for i := range 2 {
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			service, s := &debitService{cluster: cluster}, grpc.NewServer()
			if i == 0 {
				conns := &abortive{Listener: l}
				l, service.die = conns, conns.abort
			}
			throttlekitv1.RegisterRateLimiterServer(s, service)
			go s.Serve(l)
			defer s.Stop()
			addresses = append(addresses, l.Addr().String())
		}
		cfg := quietConfig()
		// The long timeout allows for a busy machine.
		cfg.Addresses, cfg.UnavailableAfter = addresses, 20*time.Second
		e, err := Open(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		d, err := e.Meter("tokens").Debit(t.Context(), "k", 100)
		e.Abandon()
		if err != nil || !d.Allowed || cluster.total != 100 {
			t.Fatalf("a debit of 100: %+v, %v; the cluster counted %d", d, err, cluster.total)
		}
	}
}

// An abortive is a listener that can reset all its connections at once, without a graceful
// shutdown.
type abortive struct {
	net.Listener
	mu    sync.Mutex // guards conns
	conns []*net.TCPConn
}

func (a *abortive) Accept() (net.Conn, error) {
	c, err := a.Listener.Accept()
	if err == nil {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.conns = append(a.conns, c.(*net.TCPConn))
	}
	return c, err
}

func (a *abortive) abort() {
	_ = a.Close()
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, c := range a.conns {
		_ = c.SetLinger(0) // Make Close send a TCP reset.
		_ = c.Close()
	}
}
