package cli

import (
	"net/http"
	"strings"
	"testing"
)

// It is safe to stop one of three real nodes, but not a second one. Without a majority, policies
// can still be read, and are marked as stale.
func TestSafeToStop(t *testing.T) {
	t.Parallel() // it mostly waits
	var nodes []*realNode
	for _, id := range []string{"n1", "n2", "n3"} {
		n := newNode(t, id, "e2e", nodes...)
		n.cfg.Node.Heartbeat = steadyHeartbeat // A backup during an election gets no audit record.
		nodes = append(nodes, n.start())
	}
	t.Cleanup(func() { stopAll(nodes) })
	bootstrapNodes(t, nil, nodes...)
	ask := func(args ...string) result {
		return tkcoord(t, append(args, "--addr", nodes[0].cfg.GRPCAddress, "--timeout", testTimeout.String())...)
	}
	// Each node answers from its own view, which is complete once it knows the leader and the
	// addresses of its peers.
	within(t, "n1 says that n2 may be taken down", func() bool { return ask("operator", "member", "safe", "n2").code == exitDone })
	within(t, "n2 says that it may be taken down", func() bool {
		status, _ := httpGet(t, nodes[1].cfg.HTTPAddress, "/safez")
		return status == http.StatusOK
	})
	ask("snapshot", "save", t.TempDir()+"/backup").wants(t, exitDone, "")
	if r := ask("audit"); !strings.Contains(r.stdout, "snapshot") {
		t.Errorf("the audit log lacks the snapshot: %+v", r)
	}

	stopAll(nodes[2:])
	ask("operator", "member", "safe", "n2").wants(t, exitNo, "")
	if status, body := httpGet(t, nodes[1].cfg.HTTPAddress, "/safez"); status != http.StatusServiceUnavailable {
		t.Errorf("/safez of n2 without n3 = %d, %q; want 503", status, body)
	}

	stopAll(nodes[1:2])
	if r := ask("policy", "get", "--stale", "-o", "json"); !strings.Contains(r.stdout, `"stale": {`) {
		t.Errorf("got %+v, want policies that are marked as stale", r)
	}
}
