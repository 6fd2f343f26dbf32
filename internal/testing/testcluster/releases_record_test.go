package testcluster

import (
	"archive/zip"
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport/store"
)

var record = flag.Bool("record", false, "write the data of the present version to "+releasesDir+", unless it is released")

// recordedPolicies are added after the recovery of the recorded root. Their rates refill too slowly to change a count during a test.
const recordedPolicies = `version: 2
policies:
  tokens:  { limit: 100, period: month, then: credits, journal: true, plans: { pro: { limit: 1000 } } }
  credits: { limit: 0, period: never }
  billed:  { limit: 100, period: month, billingPeriods: true }
  gcra:    { strategy: gcra, limit: 100, period: 300d }
  bucket:  { strategy: tokenBucket, limit: 100, period: 300d }
  sliding: { strategy: slidingWindow, limit: 100, period: 300d }
  log:     { strategy: slidingWindowLog, limit: 100, period: 300d }
  fair:    { limit: 100, period: 1d, fairShare: true }
  logins:  { limit: 1, period: day, blockFor: 12h }
  crowded: { limit: 100, period: day, maxKeys: 1 }
  leased:  { limit: 1000000, period: 1m, leasing: { batch: 50 } }
  rate:    { strategy: gcra, limit: 1000, period: 300d, leasing: { batch: 50 } }
  roaming: { limit: 100, period: 1d, fallback: { limit: 10, period: 1d } }
  lock:    { concurrency: { limit: 1, perKey: true } }
  calls:   { concurrency: { limit: 100 } }
domains:
  llm:
    calls: { policy: calls, reserveFor: 30s }
`

// TestRecordRelease records data as for a release, and checks it like that of earlier ones. With -record, it keeps the data.
func TestRecordRelease(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) { recordRelease(t, dir) })
	checkRelease(t, dir)
	if *record && !t.Failed() {
		release := presentRelease(t)
		if release != testenv.UnreleasedVersion(t) {
			t.Logf("the data of %s is not recorded, because CHANGELOG.md does not call that version unreleased", release)
			return
		}
		check(t, os.RemoveAll(filepath.Join(releasesDir, release)))
		check(t, os.CopyFS(filepath.Join(releasesDir, release), os.DirFS(dir)))
	}
}

// recordRelease runs a root and a region until they have every kind of record, crashes them, and saves their data in dir. The root's
// directory has a snapshot and later log entries. The region uses the other log store.
func recordRelease(t *testing.T, dir string) {
	time.Sleep(time.Until(time.Date(2027, time.January, 31, 12, 0, 0, 0, time.UTC)))
	backups := t.TempDir()
	root := startRecoveredRoot(t, backups)
	chargeKey(t, root, "tokens", "ann", 60)
	root.Nodes[0].Stop()
	time.Sleep(13 * time.Hour) // January ends.
	root.Nodes[0].Start()
	time.Sleep(time.Second)

	callAPI(t, root, "/v1/keys/set", `{"policy": "tokens", "key": "ann", "plan": "pro"}`)
	callAPI(t, root, "/v1/keys/topup", recordedPayment)
	chargeKey(t, root, "tokens", "ann", 1030)
	root.Nodes[0].RestartFromSnapshot()
	time.Sleep(time.Second)

	eu := root.NewRegion("eu", WithRoundTrip(80*time.Millisecond), WithServerConfig(func(cfg *server.Config) {
		cfg.Node.OpenDisk, cfg.Node.LogStore = store.OpenFiles, store.BoltDB
	}))
	addLastingRecords(t, root, eu)
	edges := addShortLivedRecords(t, root, eu)
	m := manifest{Digests: map[string]string{}}
	m.Reservation = fmt.Sprint(callAPI(t, root, "/v1/reservations", `{"policy": "tokens", "key": "bob", "cost": 40}`)["id"])
	callAPIOnce(t, root, "/v1/check", recordedCheck, "request-1")

	time.Sleep(time.Second) // The root archives its last entries.
	archiveDirectory(t, backups, filepath.Join(dir, continuousBackups))
	m.Digests[continuousBackups] = restoreDirectory(t, backups).Freeze().Digest()
	for _, c := range []*Cluster{root, eu} {
		snapshot, archive := c.name+".snap", c.name+".zip"
		check(t, os.WriteFile(filepath.Join(dir, snapshot), c.Backup(), 0o644))
		c.Nodes[0].Kill()
		archiveDirectory(t, c.Nodes[0].config.Node.DataDir, filepath.Join(dir, archive))
		for _, name := range []string{snapshot, archive} {
			m.Digests[name] = readState(t, filepath.Join(dir, name)).Freeze().Digest()
		}
	}
	for _, e := range edges {
		e.Abandon()
	}
	m.StoppedAt = time.Now().UTC()
	text, err := json.MarshalIndent(m, "", "  ")
	check(t, err)
	check(t, os.WriteFile(filepath.Join(dir, manifestFile), append(text, '\n'), 0o644))
}

// startRecoveredRoot returns a cluster with real files that was restored from a backup. Only the policy held is still on its
// recovery hold. It keeps continuous backups in a directory.
func startRecoveredRoot(t *testing.T, backups string) *Cluster {
	root := NewCluster(t, "version: 2\npolicies: {held: {strategy: gcra, limit: 10, period: 300d}}",
		WithServerConfig(func(cfg *server.Config) { cfg.Backups = backup.Config{Dir: backups, Every: 1000 * time.Hour, Keep: 1} }))
	chargeKey(t, root, "held", "ann", 3)
	root.Restore(root.Backup())
	root.ApplyPolicies(recordedPolicies)
	var reopen fsm.Reopen
	for _, p := range root.parse(recordedPolicies) {
		reopen.Policies = append(reopen.Policies, p.Name)
	}
	root.propose("reopen the new policies", reopen)
	time.Sleep(time.Minute)
	return root
}

// addLastingRecords gives the keys of recordedKeys the rest of their usage.
func addLastingRecords(t *testing.T, root, eu *Cluster) {
	callAPI(t, root, "/v1/keys/set", fmt.Sprintf(`{"policy": "billed", "key": "ann", "period_start_ms": %d, "period_end_ms": %d}`,
		recordedPeriodEnd.AddDate(0, -1, 0).UnixMilli(), recordedPeriodEnd.UnixMilli()))
	for _, policy := range []string{"billed", "gcra", "bucket", "sliding", "log", "fair", "crowded"} {
		chargeKey(t, root, policy, "ann", 7)
	}
	chargeKey(t, root, "crowded", "bob", 9)
	chargeKey(t, root, "logins", "eve", 1)
	callAPI(t, root, "/v1/check", `{"policy": "logins", "key": "eve"}`) // The denial blocks the key.
	callAPI(t, root, "/v1/keys/block", `{"policy": "tokens", "key": "eve", "note": "fraud"}`)
	callAPI(t, root, "/v1/keys/pause", `{"policy": "gcra", "key": "partner", "duration_ms": 3600000}`)

	eu.ApplyPolicies("version: 2\npolicies: {local: {limit: 100, period: month}}")
	chargeKey(t, eu, "local", "ann", 7)
	for range 5 { // The region becomes the key's home, and then decides without the root.
		chargeKey(t, eu, "roaming", "ann", 1)
		time.Sleep(time.Second)
	}

	crashed := root.NewEdge()
	takeLease(t, crashed, "rate", "crashed")
	crashed.Abandon()
	time.Sleep(10 * time.Second) // The lease expires, and its units become assumed.
}

// addShortLivedRecords takes leases, permits and slots, and returns the edges that hold some of them.
func addShortLivedRecords(t *testing.T, root, eu *Cluster) []*edge.Edge {
	atRoot, inRegion := root.NewEdge(), eu.NewEdge()
	takeLease(t, atRoot, "leased", "busy") // A key that both clusters use gets an escrow in the region, instead of a home.
	takeLease(t, inRegion, "leased", "busy")
	takeLease(t, atRoot, "rate", "busy")
	limiter, err := atRoot.ConcurrencyLimiter("calls", edge.ConcurrencyOptions{})
	check(t, err)
	_, err = limiter.Acquire(t.Context(), 1)
	check(t, err)
	_, err = throttlekitv1.NewRateLimiterClient(root.Conn()).Admit(t.Context(), &throttlekitv1.AdmitRequest{Policy: "lock", Key: "slot"})
	check(t, err)
	const acquire = `{"policy": "lock", "key": "job", "ttl_ms": 30000}`
	callAPI(t, root, "/v1/permits/release", fmt.Sprintf(`{"id": %q}`, callAPI(t, root, "/v1/permits/acquire", acquire)["id"]))
	callAPI(t, root, "/v1/permits/acquire", acquire)
	return []*edge.Edge{atRoot, inRegion}
}

// takeLease sends requests for a key until the edge has had time to lease its credits.
func takeLease(t *testing.T, e *edge.Edge, policy, key string) {
	for range 200 {
		_, err := e.Limiter(policy).Check(t.Context(), key, 1)
		check(t, err)
		time.Sleep(5 * time.Millisecond)
	}
}

// archiveDirectory writes the files in dir to a ZIP file at path.
func archiveDirectory(t *testing.T, dir, path string) {
	var b bytes.Buffer
	w := zip.NewWriter(&b)
	check(t, w.AddFS(os.DirFS(dir)))
	check(t, w.Close())
	check(t, os.WriteFile(path, b.Bytes(), 0o644))
}
