package edge

import (
	"errors"
	"fmt"
	"hash/maphash"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"pgregory.net/rapid"
)

// TestTable compares the table with a map.
func TestTable(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		tab, model := newTable(maphash.MakeSeed()), map[string]*Key{}
		name := rapid.Custom(func(t *rapid.T) string { return fmt.Sprint(rapid.IntRange(0, 60).Draw(t, "name")) })
		t.Repeat(map[string]func(*rapid.T){
			"add": func(t *rapid.T) {
				if n := name.Draw(t, "name"); model[n] == nil {
					model[n] = &Key{name: n}
					tab.add(model[n])
				}
			},
			"remove": func(t *rapid.T) {
				n := name.Draw(t, "name")
				if k := model[n]; k != nil {
					tab.remove(k)
					delete(model, n)
				}
			},
			"": func(t *rapid.T) {
				for i := range 61 {
					n := fmt.Sprint(i)
					if got := tab.find(n); got != model[n] {
						t.Fatalf("find(%s) = %p, want %p", n, got, model[n])
					}
				}
				n := 0
				tab.each(func(*Key) bool { n++; return true })
				if n != len(model) || tab.live != n || tab.used < n || tab.used > len(*tab.slots.Load())/2+1 {
					t.Fatalf("%d keys, live %d, used %d of %d, want %d", n, tab.live, tab.used, len(*tab.slots.Load()), len(model))
				}
			},
		})
	})
}

// TestTableReaders checks that readers find every key that was added before their lookup, while
// other goroutines add and remove keys.
func TestTableReaders(t *testing.T) {
	cfg := quietConfig()
	cfg.MaxKeys = 300
	e := newEdge(cfg)
	l := e.Limiter("p")
	var wg sync.WaitGroup
	for g := range 4 {
		wg.Go(func() {
			for i := range 2000 {
				name := fmt.Sprint(g, "-", i)
				k, err := l.Key(name)
				if err != nil {
					t.Error(err)
					return
				}
				if got := l.keys.find(name); got != k && k.state.Load() != stateEvicted {
					t.Errorf("find(%q) = %p after Key returned %p", name, got, k)
				}
				l.keys.find("0-0")
			}
		})
	}
	wg.Wait()
	e.mu.Lock()
	defer e.mu.Unlock()
	if err := e.check(); err != nil {
		t.Error(err)
	}
}

// A full table costs only speed, and visitors do not keep a busy key from earning a lease.
func TestMaxKeys(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge(func(c *Config) { c.MaxKeys = 20 })
		l := e.Limiter("p")
		for i := range 100 {
			for range 1 + i%20 {
				if d := b.check(l, fmt.Sprint("visitor", i), 1); !d.Allowed {
					t.Fatalf("visitor %d: %+v", i, d)
				}
			}
		}
		b.earn(l, "busy", 200)
		if d, s := b.check(l, "busy", 1), e.Stats(); d.Source != FromCredits || s.Keys != 20 {
			t.Errorf("a busy key: %+v, with %d keys in the table", d, s.Keys)
		}
		for i := range 20 { // TryAllow leases at once, so that no key can be evicted any more.
			b.spendLeased(l, fmt.Sprint("pinned", i), 1)
		}
		if d := b.check(l, "more", 1); !d.Allowed || d.Remaining != 9999 || l.keys.find("more") != nil {
			t.Errorf("a key that finds no room: %+v", d)
		}
	}, perWindow("p", 10_000, 24*time.Hour))
}

// TestEvictionWaitsForTheCluster covers a window that has ended by this process's clock but not at
// the cluster, whose clock has lost time. If the key were evicted then, it would receive the same
// grant again and spend it twice.
func TestEvictionWaitsForTheCluster(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge(func(c *Config) { c.MaxKeys = 1 }).Limiter("p")
		b.spendLeased(l, "k", 10)
		b.lag.Store(30_000)
		time.Sleep(70 * time.Second)
		for range 5 {
			if b.spendLeased(l, "other", 1) || b.spendLeased(l, "k", 1) {
				t.Fatal("a request is admitted while the window of k goes on")
			}
			time.Sleep(time.Second)
		}
		time.Sleep(4 * time.Minute)
		l.TryAllow("other", 1) // This makes the loop probe for stale keys.
		time.Sleep(time.Second)
		if !b.spendLeased(l, "other", 1) {
			t.Error("the key is not evicted after its window")
		}
	}, perWindow("p", 10, time.Minute))
}

// TestEvictedKey checks that a *Key keeps working after it has been evicted.
func TestEvictedKey(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		l := b.edge(func(c *Config) { c.MaxKeys = 1 }).Limiter("p")
		k, err := l.Key("k")
		if err != nil {
			t.Fatal(err)
		}
		if _, err := l.Key("other"); err != nil || k.state.Load() != stateEvicted {
			t.Fatalf("Key(other): %v, state of k %d", err, k.state.Load())
		}
		if d, err := k.Check(t.Context(), 1); err != nil || !d.Allowed {
			t.Errorf("Check on the forgotten key: %+v, %v", d, err)
		}
		if ok, _ := k.TryAllow(1); ok {
			t.Error("Allow on the forgotten key, of a limit for 1 that is spent")
		}
	}, perWindow("p", 1, time.Hour))
}

// A long key is stored as its hash, also when it is used again after an eviction.
func TestLongKey(t *testing.T) {
	l, long := newEdge(quietConfig()).Limiter("p"), strings.Repeat("x", 1025)
	k, err := l.Key(long)
	if err != nil || k.name != escrow.KeyOf(long) {
		t.Fatalf("Key of 1025 bytes: %v", err)
	}
	k.state.Store(stateEvicted)
	l.keys.remove(k)
	k.TryAllow(1)
	if again, err := l.Key(long); err != nil || again == k || again.missed.Load() != 1 || l.keys.live != 1 {
		t.Errorf("a forgotten key did not find itself: %v, %d keys", err, l.keys.live)
	}
}

// Any string is a key, with a budget of its own.
func TestOddKeys(t *testing.T) {
	inBubble(t, func(t *testing.T, b *bubble) {
		e := b.edge()
		for _, key := range []string{"", "\xff", "\xfe", strings.Repeat("\xff", 100)} {
			for _, want := range []bool{true, false, false} {
				check, metered := b.check(e.Limiter("p"), key, 1), b.take(e.Meter("m"), key, 1)
				if check.Allowed != want || metered.Allowed != want {
					t.Errorf("key %q: %+v and %+v, want allowed = %v", key, check, metered, want)
				}
			}
		}
	}, perWindow("p", 1, time.Hour), metering("m", 1, time.Hour))
}

func TestNames(t *testing.T) {
	e := newEdge(quietConfig())
	for _, tt := range []struct{ policy, key string }{
		{"", "k"}, {strings.Repeat("x", 257), "k"}, {"a\nb", "k"}, {"a\xff", "k"},
	} {
		if _, err := e.Limiter(tt.policy).Key(tt.key); !errors.Is(err, ErrInvalid) {
			t.Errorf("Limiter(%q).Key(%q): %v, want ErrInvalid", tt.policy, tt.key, err)
		}
	}
	if a, b := e.Limiter("p"), e.Limiter("p"); a != b || a.Policy() != "p" {
		t.Error("Limiter(p) is not the same one twice")
	}
	if names := slices.Collect(func(yield func(string) bool) {
		for n := range e.limiters {
			if !yield(n) {
				return
			}
		}
	}); len(names) != 1 {
		t.Errorf("limiters %v are kept, want only p", names)
	}
}
