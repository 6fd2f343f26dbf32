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
		nodes = append(nodes, newNode(t, id, "e2e", nodes...).start())
	}
	t.Cleanup(func() { stopAll(nodes) })
	bootstrapNodes(t, nil, nodes...)
	at := nodes[0].cfg.GRPCAddress
	safe := func(want bool) func() bool {
		return func() bool {
			status, _ := httpGet(t, nodes[1].cfg.HTTPAddress, "/safez")
			return (status == http.StatusOK) == want &&
				(tkcoord(t, "operator", "member", "safe", "n2", "--addr", at).code == exitDone) == want
		}
	}
	within(t, "n2 may be taken down", safe(true))
	tkcoord(t, "snapshot", "save", t.TempDir()+"/backup", "--addr", at)
	within(t, "the audit has the snapshot", func() bool { return strings.Contains(tkcoord(t, "audit", "--addr", at).stdout, "snapshot") })
	nodes[2].Kill()
	within(t, "n2 is needed", safe(false))
	nodes[1].Kill()
	within(t, "policies are stale", func() bool {
		return strings.Contains(tkcoord(t, "policy", "get", "--stale", "-o", "json", "--addr", at).stdout, `"stale": {`)
	})
}
