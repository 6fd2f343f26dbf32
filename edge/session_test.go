package edge

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// TestSessionEnds checks that an edge whose session has expired starts over without credits, and
// that callers see no error.
func TestSessionEnds(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.spendLeased(l, "k", 3)
		time.Sleep(21 * time.Minute)
		for range 64 {
			b.apply(t, fsm.Digest{}) // Apply an entry, so that the state machine expires the session.
		}
		if !b.spendLeased(l, "k", 1) {
			t.Error("the edge gets no credits after the session ended")
		}
		if s := e.Stats(); s.SessionsEnded != 1 || s.Failures != 0 {
			t.Errorf("%+v, want one session ended", s)
		}
		if s := b.budget("p", "k"); len(s.Holders) != 1 || s.Taken < 3 {
			t.Errorf("%+v, want the old holder's credits still counted", s)
		}
	}, perWindow("p", 10, time.Hour))
}

// TestDelayedFirstExchange delivers the first exchange of a dead process after that of its
// successor, so that it takes over the EdgeID. The live edge loses its session and reclaims the ID,
// and callers see no error.
func TestDelayedFirstExchange(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var log bytes.Buffer
		e := b.edge(func(c *Config) { c.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
		l := e.Limiter("p")
		b.spendLeased(l, "k", 3)
		late := &tkcoordv1.ExchangeRequest{EdgeId: "edge-1", Incarnation: 99, Seq: 1}
		if _, err := b.exchange(t.Context(), late); err != nil {
			t.Fatal(err)
		}
		for _, key := range []string{"k2", "k3"} {
			if !b.spendLeased(l, key, 1) {
				t.Errorf("the edge gets no credits of %q", key)
			}
		}
		if _, err := b.exchange(t.Context(), late); status.Code(err) != codes.Aborted {
			t.Errorf("the same message again: %v, want Aborted", err)
		}
		if !b.spendLeased(l, "k", 4) || e.Err() != nil || e.Stats().SessionsEnded != 1 {
			t.Errorf("Err() = %v, %+v; want one session ended", e.Err(), e.Stats())
		}
		if s := b.budget("p", "k"); len(s.Holders) != 2 || s.Outstanding < 7 {
			t.Errorf("%+v, want the first session's credits still counted", s)
		}
		if n := strings.Count(log.String(), "level=ERROR"); n != 1 {
			t.Errorf("%d errors in the log, want one:\n%s", n, log.String())
		}
	}, perWindow("p", 100, time.Hour))
}

// TestTwoProcessesWithOneName checks that two processes with the same EdgeID take it from each
// other at most once per minute. In between, the loser spends its credits and then makes strict checks.
// It leases again once the other process is gone.
func TestTwoProcessesWithOneName(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		var log bytes.Buffer
		first := b.edge(func(c *Config) {
			c.Fail = FailOpen
			c.IdleAfter = time.Hour
			c.Logger = slog.New(slog.NewTextHandler(&log, nil))
		})
		l := first.Limiter("p")
		b.spendLeased(l, "k", 1)
		second := b.edge()
		b.spendLeased(second.Limiter("p"), "k", 1)
		b.spendLeased(l, "k2", 1) // The first edge reclaims the ID.
		b.spendLeased(l, "k2", 1)
		b.spendLeased(second.Limiter("p"), "k2", 1) // The second edge reclaims it in turn.
		asked := first.Stats().Exchanges
		held := policyStats(first, "p").Held

		b.spendLeased(l, "new", 1)
		if d := b.check(l, "new", 1); !d.Allowed || d.Source != FromExchange {
			t.Errorf("Check = %+v, want a strict check", d)
		}
		if err := first.Err(); !errors.Is(err, ErrReplaced) {
			t.Errorf("Err() = %v", err)
		}
		allowed := int64(0)
		for range 100 {
			if ok, _ := l.TryAllow("k2", 1); ok {
				allowed++
			}
		}
		if allowed != held || held == 0 {
			t.Errorf("%d allowed, %d were held", allowed, held)
		}
		time.Sleep(58 * time.Second)
		if n := first.Stats().Exchanges - asked; n != 0 || first.Err() == nil {
			t.Errorf("%d exchanges within the minute, Err() = %v", n, first.Err())
		}
		if n := strings.Count(log.String(), "level=ERROR"); n != 2 {
			t.Errorf("%d errors in the log, want two:\n%s", n, log.String())
		}
		time.Sleep(2 * time.Second)
		if d := b.check(l, "k2", 1); !d.Allowed || first.Err() != nil {
			t.Errorf("after a minute: %+v, %v", d, first.Err())
		}
		if d := b.check(second.Limiter("p"), "k2", 1); !d.Allowed || second.Err() != nil {
			t.Errorf("the other one: %+v, %v", d, second.Err())
		}
	}, perWindow("p", 100, time.Hour))
}

// TestCloseWhileReplaced checks that an edge whose ID was taken over closes immediately, without
// returning credits or reclaiming the ID.
func TestCloseWhileReplaced(t *testing.T) {
	for _, tt := range []struct {
		name  string
		twice bool
	}{{"replaced while closing", false}, {"replaced before closing", true}} {
		inBubble(t, func(t *testing.T, b *bubble) {
			first := b.edge()
			l := first.Limiter("p")
			b.spendLeased(l, "k", 1)
			b.spendLeased(l, "k", 1)
			second := b.edge()
			if tt.twice {
				b.spendLeased(l, "k2", 1)
				b.spendLeased(second.Limiter("p"), "k", 1)
				if b.spendLeased(l, "k3", 1) || !errors.Is(first.Err(), ErrReplaced) {
					t.Fatalf("Err() = %v", first.Err())
				}
			}
			start, before := time.Now(), first.Stats()
			if err := first.Close(); err != nil || time.Since(start) > 10*b.rtt {
				t.Errorf("%s: Close = %v after %v", tt.name, err, time.Since(start))
			}
			if s := first.Stats(); s.Exchanges != before.Exchanges {
				t.Errorf("%s: %d exchanges", tt.name, s.Exchanges-before.Exchanges)
			}
			if testenv.Value(l.TryAllow("k", 1)) || first.Err() != ErrClosed {
				t.Errorf("%s: admits after Close, or Err() = %v", tt.name, first.Err())
			}
		}, perWindow("p", 100, time.Hour))
	}
}

// TestDisagreement checks that an edge whose totals the cluster rejects starts over as a new
// holder, so that the mismatch has no effect.
func TestDisagreement(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		l := e.Limiter("p")
		b.spendLeased(l, "k", 4)
		k, _ := l.Key("k")
		e.mu.Lock()
		// Simulate a grant that the cluster never made.
		k.lease.Load().Apply(escrow.LeaseResponse{Window: k.lease.Load().Window(), Granted: 1000, TTL: 1000}, e.now(), e.cfg.Rates)
		e.mu.Unlock()
		for range 500 {
			l.TryAllow("k", 1)
		}
		if d := b.check(l, "k2", 1); !d.Allowed {
			t.Errorf("another key: %+v", d)
		}
		time.Sleep(time.Minute)
		if !b.spendLeased(l, "k", 1) {
			t.Error("the edge gets no credits after starting over")
		}
		if s := b.budget("p", "k"); s.Outstanding > s.Peak || len(s.Holders) != 2 {
			t.Errorf("%+v, want a new holder", s)
		}
	}, perWindow("p", 1000, time.Hour))
}

// TestForeignErrorsEndNoSession checks that the edge keeps its totals whatever status code a proxy
// returns. Only the cluster can end the session, and the edge then becomes a new holder.
func TestForeignErrorsEndNoSession(t *testing.T) {
	foreign, err := status.New(codes.Aborted, "no healthy upstream").
		WithDetails(&errdetails.ErrorInfo{Reason: reason.SessionEnded, Domain: "mesh.example"})
	if err != nil {
		t.Fatal(err)
	}
	answers := []error{foreign.Err(), errors.New("<html>502 Bad Gateway</html>")}
	for code := codes.Canceled; code <= codes.Unauthenticated; code++ {
		answers = append(answers, status.Error(code, "fault filter"))
	}
	inBubble(t, func(t *testing.T, b *bubble) {
		n := 0
		e := b.connect(quietConfig(), func(ctx context.Context, r *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
			n++
			if n%3 == 0 {
				return nil, answers[n/3%len(answers)]
			}
			return b.exchange(ctx, r)
		})
		admitted := 0
		for range 600 {
			if ok, _ := e.Limiter("p").TryAllow("k", 10); ok {
				admitted += 10
			}
			e.probeCluster()
			time.Sleep(100 * time.Millisecond)
		}
		if s := e.Stats(); admitted != 100 || s.SessionsEnded != 0 || s.Failures < uint64(len(answers)) {
			t.Errorf("%d of 100 admitted, %d sessions ended, %d failures", admitted, s.SessionsEnded, s.Failures)
		}
	}, perWindow("p", 100, 24*time.Hour))
}

// TestNewTotalsNewHolder checks that an edge spends no credit twice after it is falsely told that
// its session has ended.
func TestNewTotalsNewHolder(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		admitted := 0
		for i := range 20 {
			if i == 10 {
				b.SetFailure(fakecluster.Status(fsm.ErrSession))
				e.Limiter("p").TryAllow("k2", 1) // A new key forces an exchange.
				time.Sleep(10 * b.rtt)
				b.SetFailure(nil)
			}
			if b.spendLeased(e.Limiter("p"), "k", 10) {
				admitted += 10
			}
			time.Sleep(time.Second)
		}
		if s := e.Stats(); admitted > 100 || s.SessionsEnded == 0 {
			t.Errorf("%d of 100 admitted, %d sessions ended", admitted, s.SessionsEnded)
		}
	}, perWindow("p", 100, 24*time.Hour))
}
