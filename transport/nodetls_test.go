package transport

import (
	"log/slog"
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
)

// A changed certificate ends the raft connections that were made with the old
// one, and the cluster goes on with new ones.
func TestNodeFollowsCertificates(t *testing.T) {
	t.Parallel() // it mostly waits
	dir := t.TempDir()
	c := newTestNodes(t, 2, func(cfg *NodeConfig) {
		var err error
		cfg.TLS, err = catest.Node(t, dir, cfg.ID).Open(slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
	})
	n := c.ready()
	c.must(fsm.Digest{})
	old := n.conns.open()
	if len(old) == 0 {
		t.Fatal("the leader has no connection")
	}
	catest.Node(t, dir, n.cfg.ID)
	eventually(t, "the old connections end", func() bool {
		return !slices.ContainsFunc(old, isOpen)
	})
	c.ready()
	c.must(fsm.Digest{})
}
