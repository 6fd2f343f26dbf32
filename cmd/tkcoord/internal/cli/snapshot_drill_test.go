package cli

import (
	"encoding/json"
	"path/filepath"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
)

// A drill works while the original cluster runs, and makes a cluster with another ID.
func TestDrillMakesAnotherCluster(t *testing.T) {
	t.Parallel() // it mostly waits
	c := startReal(t, 1, "version: 2\npolicies:\n  api: {strategy: fixedWindow, limit: 5, period: 1m}\n")
	var original string
	c.members[0].server.Node().Replica().Query(func(m *fsm.Machine) { original = m.ClusterID() })
	file, data := filepath.Join(t.TempDir(), "backup.snap"), filepath.Join(t.TempDir(), "data")
	c.on("snapshot", "save", file).wants(t, exitDone, "")
	restore := []string{"snapshot", "restore", file, "--data", data, "--node-id", "a"}
	tkcoord(t, append(restore, "--yes")...).wants(t, exitFailed, `(?s).*running.*`)
	tkcoord(t, append(restore, "--drill")...).wants(t, exitDone, "")

	r := tkcoord(t, "operator", "recover", "--data", data, "--dry-run", "--output", "json")
	var stored struct {
		ClusterID string `json:"cluster_id"`
	}
	if err := json.Unmarshal([]byte(r.stdout), &stored); err != nil || stored.ClusterID == "" || stored.ClusterID == original {
		t.Errorf("the copy has the ID %q, and the original %q: %v, %s", stored.ClusterID, original, err, r.stderr)
	}
}
