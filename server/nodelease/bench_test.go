package nodelease

import (
	"log/slog"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster/fakenode"
	"github.com/tkcoord/tkcoord/policy"
)

// BenchmarkCheck measures one check from credits that the node already holds.
func BenchmarkCheck(b *testing.B) {
	p := leased(escrow.MaxCredits, time.Hour, policy.Leasing{Batch: 1e9})
	c := fakecluster.Must(b, fakecluster.Config{ID: "test", Policies: []policy.Policy{p}})
	cfg := DefaultConfig()
	cfg.Exchange, cfg.WatchNotices, cfg.Clock = c.Exchange, c.WatchNotices, fakecluster.WallClock
	cfg.Edge.Logger = slog.New(slog.DiscardHandler)
	holder, err := New(cfg)
	if err != nil {
		b.Fatal(err)
	}
	defer holder.Abandon()
	n := &node{holder, fakenode.New(c)}
	n.decider.UseCredits(holder)
	b.ReportAllocs()
	for b.Loop() {
		if d, err := n.checkOne(b.Context(), &p, "k", 1); err != nil || !d.Allowed {
			b.Fatal(d, err)
		}
	}
}
