package backup_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
)

// Edges at the root and in a region hold leases while the root is lost, and is restored from its archive. The archive has all grants,
// so the edges together must be admitted the limit of the month once, except for the leased credits that the restore assumes to be spent.
func TestRestoreKeepsLeasesAndRegions(t *testing.T) {
	const limit = 4000
	runBackupTest(t, 1, func(root *backupTest) {
		root.cluster.ApplyPolicies(fmt.Sprintf("policies: {api: {limit: %d, period: month, leasing: {batch: 20}}}", limit))
		region := &backupTest{T: root.T, dir: root.TempDir()}
		region.cluster = root.cluster.NewRegion("eu", testcluster.WithServerConfig(func(cfg *server.Config) {
			cfg.Backups = backup.Config{Dir: region.dir, Every: time.Hour, Keep: 24}
		}))
		atRoot, inRegion := root.cluster.NewEdge(), region.cluster.NewEdge()
		admitted := map[string]int64{}
		offer := func(rounds int) {
			for range rounds {
				admitted["shared"] += admit(root.T, atRoot, "shared") + admit(root.T, inRegion, "shared")
				admitted["regional"] += admit(root.T, inRegion, "regional")
				time.Sleep(5 * time.Millisecond)
			}
			root.wantUpToDate()
			region.wantUpToDate()
		}

		offer(500)
		root.cluster.RestoreDirectoryForService(root.dir)
		time.Sleep(time.Minute) // The edges and the region reconnect.
		offer(2 * limit)
		for key, got := range admitted {
			status, err := atRoot.Keys().Get(root.Context(), "api", key)
			root.check(err)
			if got > limit || got < limit-status.Assumed || status.Assumed > limit/4 {
				root.Errorf("key %q was admitted %d times with %d assumed units, want the limit of %d", key, got, status.Assumed, limit)
			}
		}
	})
}

// admit returns 1 if an edge admits a request for a key under the policy api, and otherwise 0.
func admit(t *testing.T, e *edge.Edge, key string) int64 {
	if d, err := e.Limiter("api").Check(t.Context(), key, 1); err != nil || !d.Allowed {
		return 0
	}
	return 1
}
