package backup_test

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A backupTest is a cluster whose nodes share a directory of backups, in virtual time.
type backupTest struct {
	*testing.T
	cluster *testcluster.Cluster
	dir     string
	// thawed is nil unless the directory hangs. It is closed when the directory responds again.
	thawed atomic.Pointer[chan struct{}]
	// wallOffset is added to the wall clocks of all nodes, in ms.
	wallOffset atomic.Int64
}

// runBackupTest runs f with a cluster whose first snapshots exist. Each function of configure changes the settings of each node.
func runBackupTest(t *testing.T, nodes int, f func(*backupTest), configure ...func(*server.Config)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		b := &backupTest{T: t, dir: filepath.Join(t.TempDir(), "backups")}
		b.cluster = testcluster.NewCluster(t, "policies: {credits: {limit: 0, period: never}}", testcluster.WithNodes(nodes),
			testcluster.WithJournal(), testcluster.WithServerConfig(func(cfg *server.Config) {
				cfg.Backups = backup.Config{Dir: b.dir, Every: time.Hour, Keep: 24, Delay: b.awaitThaw}
				wall := cfg.Node.Clocks.Wall
				cfg.Node.Clocks.Wall = func() clock.Millis { return wall() + clock.Millis(b.wallOffset.Load()) }
				for _, change := range configure {
					change(cfg)
				}
			}))
		defer b.thaw()
		time.Sleep(2 * time.Second)
		f(b)
	})
}

// withShortLog makes a node delete its entries within a second.
func withShortLog(cfg *server.Config) {
	cfg.Node.SnapshotThreshold, cfg.Node.SnapshotInterval, cfg.Node.TrailingLogs = 8, 100*time.Millisecond, 2
}

// withLogInFiles puts the whole state of a node into its data directory.
func withLogInFiles(cfg *server.Config) {
	cfg.Node.OpenDisk, cfg.Node.DiskReserve = store.OpenFiles, 0
	cfg.Node.LogStore = store.BoltDB // Its files are small, and so quick to copy.
}

func withSnapshots(every time.Duration, keep int) func(*server.Config) {
	return func(cfg *server.Config) { cfg.Backups.Every, cfg.Backups.Keep = every, keep }
}

func (b *backupTest) check(err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func (b *backupTest) freeze() { b.thawed.Store(new(make(chan struct{}))) }

func (b *backupTest) thaw() {
	if thawed := b.thawed.Swap(nil); thawed != nil {
		close(*thawed)
	}
}

func (b *backupTest) awaitThaw() {
	if thawed := b.thawed.Load(); thawed != nil {
		<-*thawed
	}
}

// topUp makes n top-ups, ten in each second.
func (b *backupTest) topUp(n int) {
	b.Helper()
	keys := tkcoordv1.NewKeysClient(b.cluster.Leader().Conn())
	for range n {
		_, err := keys.TopUpKey(b.Context(), &tkcoordv1.TopUpKeyRequest{Policy: "credits", Key: "ann", Amount: 1, Reference: rand.Text()})
		b.check(err)
		time.Sleep(100 * time.Millisecond)
	}
}

// saveSnapshot adds a snapshot to the directory, as another node that shares it would.
func (b *backupTest) saveSnapshot() {
	b.Helper()
	snapshot, err := b.cluster.Leader().Server().Node().Backup(b.Context())
	b.check(err)
	defer snapshot.Release()
	snapshot.Header.IsContinuous = true
	f, err := backup.CreatePartial(b.dir)
	b.check(err)
	defer f.Discard()
	_, err = snapshot.WriteTo(f)
	b.check(err)
	_, err = f.PublishSnapshot(&snapshot.Header)
	b.check(err)
}

// A moment is the state of the leader after one entry.
type moment struct {
	index  uint64
	now    clock.Millis
	digest string
}

func (b *backupTest) presentMoment() moment {
	replica := b.cluster.Leader().Server().Node().Replica()
	view := replica.Freeze()
	defer replica.Release(view)
	return moment{view.Index(), view.Now(), view.Digest()}
}

func (b *backupTest) list() *backup.Contents {
	b.Helper()
	c, err := backup.List(b.dir)
	b.check(err)
	return c
}

func (b *backupTest) restore(until backup.Until) (*backup.Restored, error) {
	return b.list().Restore(b.Context(), until)
}

// wantRestored checks that a restore gives exactly the state of a moment.
func (b *backupTest) wantRestored(until backup.Until, want moment) *backup.Restored {
	b.Helper()
	restored, err := b.restore(until)
	b.check(err)
	if m := restored.Machine; m.Index() != want.index || m.Freeze().Digest() != want.digest {
		b.Fatalf("a restore until %+v gives another state than the leader's: it ends at entry %d, want %d", until, m.Index(), want.index)
	}
	return restored
}

// wantUpToDate checks that the directory has the present state a second from now, and that no node reports a condition about it.
func (b *backupTest) wantUpToDate() {
	b.Helper()
	want := b.presentMoment()
	time.Sleep(time.Second)
	synctest.Wait()
	b.wantRestored(backup.Until{Index: want.index}, want)
	if restored, err := b.restore(backup.Until{}); err != nil || restored.Machine.Index() < want.index {
		b.Fatalf("the newest moment cannot be restored: %v", err)
	}
	b.wantCondition("")
}

// wantCondition checks which condition about the backups the running nodes report. cause is empty for none.
func (b *backupTest) wantCondition(cause health.Cause) {
	b.Helper()
	for _, n := range b.cluster.Nodes {
		if n.Server() == nil {
			continue
		}
		report := n.Server().Services().Health()
		for _, c := range []health.Cause{health.BackupFailed, health.RolledBack} {
			if report.Has(c) != (c == cause) {
				b.Fatalf("node %s reports %v, want %q", n.Name, report, cause)
			}
		}
	}
}

// files returns the sorted paths of the files in the directory that match a pattern.
func (b *backupTest) files(pattern string) []string {
	b.Helper()
	paths, err := filepath.Glob(filepath.Join(b.dir, pattern))
	b.check(err)
	return paths
}

func (b *backupTest) stopAll() {
	for _, n := range b.cluster.Nodes {
		n.Stop()
	}
}

// damage flips a bit in the middle of a file.
func (b *backupTest) damage(path string) {
	b.Helper()
	data, err := os.ReadFile(path)
	b.check(err)
	data[len(data)/2] ^= 1
	b.check(os.WriteFile(path, data, 0o600))
	b.check(os.Chtimes(path, time.Now(), time.Now())) // The real clock may not have advanced since the file was written.
}
