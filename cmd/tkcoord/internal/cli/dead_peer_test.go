package cli

import (
	"slices"
	"strings"
	"testing"
	"time"
)

// An unreachable peer is logged once, and once more when it is back. It used to cause ten lines per
// second.
func TestDeadPeerIsLoggedOnce(t *testing.T) {
	t.Parallel() // it mostly waits
	var nodes []*realNode
	for _, id := range []string{"n1", "n2", "n3"} {
		n := newNode(t, id, "e2e", nodes...)
		n.cfg.Node.Heartbeat = steadyHeartbeat // Only the leader that lost the peer logs that it is back.
		nodes = append(nodes, n.start())
	}
	t.Cleanup(func() { stopAll(nodes) })
	bootstrapNodes(t, nil, nodes...)
	ready := func() {
		for _, n := range nodes {
			within(t, "all are ready", func() bool { return n.Node().CheckJoined() == nil })
		}
	}
	ready()
	i := slices.IndexFunc(nodes, func(n *realNode) bool { return !n.leads() })
	gone, others := nodes[i], slices.Delete(slices.Clone(nodes), i, i+1)
	said := func() (n int, text string) {
		for _, o := range others {
			for line := range strings.Lines(o.log.String()) {
				if strings.Contains(line, "level=WARN") || strings.Contains(line, "level=ERROR") {
					n, text = n+1, text+line
				}
			}
		}
		return n, text
	}
	before, _ := said()
	gone.Kill()
	gone.stop()
	logged := func(what string) func() bool {
		return func() bool {
			return slices.ContainsFunc(others, func(n *realNode) bool { return strings.Contains(n.log.String(), what) })
		}
	}
	within(t, "the leader logs that a peer is unreachable", logged(`msg="peer does not answer"`))
	time.Sleep(2 * time.Second) // allow time for repeated lines
	if after, text := said(); after-before > 6 {
		t.Errorf("%d warnings in a few seconds, want at most 6:\n%s", after-before, text)
	}
	gone.start()
	within(t, "the leader logs that the peer is back", logged(`msg="peer answers again"`))
	ready()
}
