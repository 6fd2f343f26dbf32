package edge

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

func failOpen(c *Config) { c.Fail = FailOpen }

// expectRejected checks for longer than Config.UnavailableAfter that e gets no leases or shares, and that its
// concurrency limiters fail with want.
func expectRejected(t *testing.T, e *Edge, want error, text string) {
	t.Helper()
	if err := e.Err(); !errors.Is(err, want) || !strings.Contains(err.Error(), text) {
		t.Errorf("Err() = %v, want %v and %q", err, want, text)
	}
	l, err := e.ConcurrencyLimiter("db", ConcurrencyOptions{LocalLimit: 5})
	if err != nil {
		t.Fatal(err)
	}
	for range 30 {
		if ok, _ := e.Limiter("p").TryAllow("k", 1); ok {
			t.Fatal("TryAllow admitted a request")
		}
		if _, err := l.Acquire(t.Context(), 1); !errors.Is(err, want) || !strings.Contains(err.Error(), text) {
			t.Fatalf("Acquire: %v, want %v", err, want)
		}
		time.Sleep(time.Second)
	}
}

func rejectionPolicies() []policy.Policy {
	db := policy.Policy{Name: "db", Kind: policy.Concurrency, MaxKeys: 1, Concurrency: concurrency.DefaultConfig()}
	return []policy.Policy{perWindow("p", 100, time.Hour), db}
}

func TestExhaustedSessionsAreNoOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		setMaxStateSize := func(bytes int) {
			if err := b.Commit(fsm.SetBounds{MaxStateBytes: bytes}); err != nil {
				t.Fatal(err)
			}
		}
		for i := 0; b.Commit(&fsm.Exchange{EdgeID: fmt.Sprint("e", i), Incarnation: 1, Seq: 1}) == nil; i++ {
			setMaxStateSize(64 << 10)
		}
		e := b.edge(failOpen)
		expectRejected(t, e, ErrExhausted, "--max-state-bytes")
		if d := b.check(e.Limiter("p"), "k", 1); !d.Allowed || d.Source != FromExchange {
			t.Errorf("a strict check needs no session: %+v", d)
		}
		setMaxStateSize(1 << 20)
		time.Sleep(2 * maxBackoff)
		if !b.spendLeased(e.Limiter("p"), "k", 1) {
			t.Error("the edge gets no lease after the bound was raised")
		}
	}, rejectionPolicies()...)
}

func TestMissingPermissionIsNoOutage(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		forbidden := wire.Error(codes.PermissionDenied, "Exchange needs the role edge", reason.Forbidden, nil)
		b.SetFailure(forbidden)
		e := b.edge(failOpen)
		expectRejected(t, e, ErrRefused, "needs the role")
		if d, err := e.Limiter("p").Check(t.Context(), "k", 1); d.Allowed || !errors.Is(err, ErrRefused) {
			t.Errorf("Check = %+v, %v; want a denial with ErrRefused", d, err)
		}

		// A real outage still applies the fail policy, and a rejection ends that again.
		b.SetFailure(errLost)
		time.Sleep(e.cfg.UnavailableAfter + 2*maxBackoff)
		if d, err := e.Limiter("p").Check(t.Context(), "k", 1); !d.Allowed || !errors.Is(err, ErrUnavailable) {
			t.Errorf("during an outage: %+v, %v", d, err)
		}
		b.SetFailure(forbidden)
		time.Sleep(2 * maxBackoff)
		if ok, _ := e.Limiter("p").TryAllow("k", 1); ok {
			t.Error("the edge still fails open after the cluster has rejected it again")
		}
	}, rejectionPolicies()...)
}

// In the edges of a node, a flood of keys under one policy leaves room for the keys of other policies.
func TestDividedKeysLeaveRoomForOtherPolicies(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge(func(c *Config) { c.MaxKeys, c.divideKeys = 20, true })
		admitted := func(name string) (n int) {
			for i := range 30 {
				if b.spendLeased(e.Limiter(name), fmt.Sprint(i), 1) {
					n++
				}
			}
			return n
		}
		if flood, other := admitted("flood"), admitted("other"); flood != 16 || other != 4 {
			t.Errorf("the policies got %d and %d keys, want 16 and 4", flood, other)
		}
	}, perWindow("flood", 100, time.Hour), perWindow("other", 100, time.Hour))
}
