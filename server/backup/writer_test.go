package backup_test

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
)

func TestBackupsFollowRestarts(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			runBackupTest(t, nodes, func(b *backupTest) {
				start := b.presentMoment()
				for range 3 {
					b.topUp(15)
					leader := b.cluster.Leader()
					leader.Kill()
					leader.Start()
					b.topUp(15)
					b.wantUpToDate()
				}
				if got := len(b.files("*.snap")); got > nodes {
					b.Errorf("the restarts have left %d snapshots, want at most the first of each node", got)
				}
				b.wantRestored(backup.Until{Index: start.index}, start)
			})
		})
	}
}

func TestStopArchivesTheLastEntries(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(3)
		want := b.presentMoment()
		b.stopAll()
		b.wantRestored(backup.Until{Index: want.index}, want)
	})
}

// A follower with a directory of its own misses entries, gets the state from the leader's snapshot, and must save a snapshot itself.
func TestBackupsFollowAnInstalledSnapshot(t *testing.T) {
	runBackupTest(t, 3, func(b *backupTest) {
		follower := b.cluster.Nodes[0]
		if follower == b.cluster.Leader() {
			follower = b.cluster.Nodes[1]
		}
		b.dir = b.TempDir()
		follower.Restart(func(cfg *server.Config) { cfg.Backups.Dir = b.dir })
		time.Sleep(2 * time.Second)
		follower.Isolate()
		b.topUp(50)
		b.cluster.Heal()
		time.Sleep(15 * time.Second)
		b.topUp(5)
		time.Sleep(time.Second) // The follower may learn of a commit a little later.
		b.wantUpToDate()
		if got := len(b.files("*.snap")); got < 2 {
			b.Errorf("the follower has saved %d snapshots, so it has not missed any entries", got)
		}
	}, withShortLog)
}

func TestOldFilesArePruned(t *testing.T) {
	for _, nodes := range []int{1, 3} {
		t.Run(fmt.Sprint(nodes, " nodes"), func(t *testing.T) {
			runBackupTest(t, nodes, func(b *backupTest) {
				b.topUp(1500)
				b.wantUpToDate()
				if snapshots, segments := b.files("*.snap"), b.files("*.entries"); len(snapshots) != 3 || len(segments) > 4*nodes {
					b.Errorf("got %d snapshots and %d segments, want 3 and at most %d", len(snapshots), len(segments), 4*nodes)
				}
				// All moments since the oldest snapshot remain.
				snapshots := b.list().Snapshots
				for _, s := range snapshots[:2] {
					b.check(os.Remove(s.Path))
				}
				if restored, err := b.restore(backup.Until{}); err != nil || restored.Snapshot.Path != snapshots[2].Path {
					b.Errorf("the oldest snapshot does not lead to the present: %v", err)
				}
			}, withSnapshots(20*time.Second, 3))
		})
	}
}

// A snapshot that another node has saved lies in the middle of a segment.
func TestPruningKeepsASegmentThatSpansTheOldestSnapshot(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(20)
		b.saveSnapshot()
		b.topUp(20)
		b.cluster.Nodes[0].Restart(func(*server.Config) {}) // The node begins another segment.
		b.topUp(20)
		b.wantUpToDate()
		b.check(b.list().Prune(1))
		b.wantRestored(backup.Until{}, b.presentMoment())
	})
}

func TestNodesThatShareADirectoryShareTheSchedule(t *testing.T) {
	runBackupTest(t, 3, func(b *backupTest) {
		first := len(b.files("*.snap"))
		time.Sleep(10*time.Minute + 30*time.Second)
		if got := len(b.files("*.snap")) - first; got < 1 || got > 4 {
			b.Errorf("%d snapshots were saved in two intervals, want about 2", got)
		}
	}, withSnapshots(5*time.Minute, 24))
}

func TestLostFilesAreReplaced(t *testing.T) {
	for name, lose := range map[string]func(b *backupTest){
		"the snapshot is deleted": func(b *backupTest) { b.check(os.Remove(b.files("*.snap")[0])) },
		"the snapshot is damaged": func(b *backupTest) { b.damage(b.files("*.snap")[0]) },
		"the segment is deleted":  func(b *backupTest) { b.check(os.Remove(b.files("*.entries")[0])) },
		"the segment is damaged":  func(b *backupTest) { b.damage(b.files("*.entries")[0]) },
		"the segment is cut":      func(b *backupTest) { b.check(os.Truncate(b.files("*.entries")[0], 100)) },
	} {
		t.Run(name, func(t *testing.T) {
			runBackupTest(t, 1, func(b *backupTest) {
				b.topUp(50)
				lose(b)
				time.Sleep(6 * time.Second)
				b.wantUpToDate()
				b.topUp(20)
				b.wantUpToDate()
			})
		})
	}
}

// The archiver does not wait for an inspection, because frames that it appended to a segment that was cut could not be read.
func TestCutSegmentIsWrittenAgainAtOnce(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(40)
		b.wantUpToDate()
		segments := b.files("*.entries")
		b.check(os.Truncate(segments[len(segments)-1], 100))
		b.topUp(1)
		b.wantUpToDate()
	})
}

func TestDirectoryIsGone(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.check(os.Rename(b.dir, b.dir+".unmounted"))
		b.topUp(20)
		b.wantCondition(health.BackupFailed)
		b.cluster.Nodes[0].Restart(func(*server.Config) {})
		b.wantCondition(health.BackupFailed)
		b.topUp(100)
		b.wantCondition(health.BackupFailed)
		b.check(os.Rename(b.dir+".unmounted", b.dir)) // This fails if the node has created the directory again.
		time.Sleep(6 * time.Second)
		b.wantUpToDate()
	}, withShortLog)
}

func TestDirectoryHangs(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		node := b.cluster.Nodes[0]
		b.freeze()
		b.topUp(620)
		b.wantCondition(health.BackupFailed)
		if at := time.UnixMilli(int64(node.Server().Node().Status().LastBackup)); time.Since(at) < time.Minute {
			b.Errorf("the node claims a backup of %v ago", time.Since(at))
		}
		begun := time.Now()
		node.Stop()
		stopped := time.Now()
		node.Start()
		if stop, start := stopped.Sub(begun), time.Since(stopped); stop > 5*time.Second || start > 5100*time.Millisecond {
			b.Errorf("the stop took %v and the start %v, want at most 5s each", stop, start)
		}
		b.wantCondition(health.BackupFailed)
		b.topUp(20)
		b.thaw()
		time.Sleep(6 * time.Second)
		b.wantUpToDate()
	}, withShortLog)
}

// copyDataDirectory copies the data directory of the only node, and returns a function that makes the node continue from the copy.
func (b *backupTest) copyDataDirectory() (rollBack func()) {
	older := b.TempDir()
	b.cluster.Nodes[0].Restart(func(cfg *server.Config) { b.check(os.CopyFS(older, os.DirFS(cfg.Node.DataDir))) })
	return func() {
		b.cluster.Nodes[0].Restart(func(cfg *server.Config) {
			cfg.Node.DataDir, cfg.Journal.Path = older, ""
			b.check(os.Rename(b.dir, b.dir+".unmounted"))
		})
	}
}

func (b *backupTest) readFiles() map[string]string {
	contents := make(map[string]string)
	for _, path := range b.files("*") {
		data, err := os.ReadFile(path)
		b.check(err)
		contents[path] = string(data)
	}
	return contents
}

// The node starts from an older copy of its data while it cannot see its backups.
func TestRollbackIsNoticedLater(t *testing.T) {
	for name, tt := range map[string]struct {
		topUps        int
		configure     func(*server.Config)
		hasMountPoint bool
	}{
		"the log is shorter":                    {1, func(*server.Config) {}, false},
		"the log has overtaken the backups":     {60, func(*server.Config) {}, false},
		"the log has deleted the evidence":      {100, withShortLog, false},
		"the node has written to a mount point": {100, withShortLog, true},
	} {
		t.Run(name, func(t *testing.T) {
			runBackupTest(t, 1, func(b *backupTest) {
				rollBack := b.copyDataDirectory()
				b.topUp(30)
				rollBack()
				if tt.hasMountPoint {
					b.check(os.Mkdir(b.dir, 0o700))
				}
				b.topUp(tt.topUps)
				b.cluster.Nodes[0].Restart(func(*server.Config) {
					synctest.Wait() // A node does not wait for a snapshot that it has abandoned, because the directory may hang.
					b.check(os.RemoveAll(b.dir))
				})
				b.check(os.Rename(b.dir+".unmounted", b.dir))
				before := b.readFiles()
				for range 2 {
					b.topUp(60)
					b.wantCondition(health.RolledBack)
				}
				if !maps.Equal(b.readFiles(), before) {
					b.Error("the node has changed the backups of the newer history")
				}

				for path := range before { // The operator keeps the present state.
					b.check(os.Remove(path))
				}
				time.Sleep(6 * time.Second)
				b.wantUpToDate()
			}, withLogInFiles, withSnapshots(2*time.Second, 1), tt.configure)
		})
	}
}

// All volumes of a cluster are rolled back. No node can tell that before the cluster has a leader.
func TestRollbackOfACluster(t *testing.T) {
	for _, isHidden := range []bool{false, true} {
		t.Run(fmt.Sprint("the backups are hidden at first: ", isHidden), func(t *testing.T) {
			runBackupTest(t, 3, func(b *backupTest) {
				older := []string{b.TempDir(), b.TempDir(), b.TempDir()}
				b.restartAll(func(i int, cfg *server.Config) { b.check(os.CopyFS(older[i], os.DirFS(cfg.Node.DataDir))) })
				b.topUp(50)
				var before map[string]string
				b.restartAll(func(i int, cfg *server.Config) {
					cfg.Node.DataDir, before = older[i], b.readFiles()
					if isHidden {
						b.freeze()
					}
				})
				b.topUp(100)
				b.thaw()
				b.topUp(50)
				b.wantCondition(health.RolledBack)
				if !maps.Equal(b.readFiles(), before) {
					b.Error("the nodes have changed the backups of the newer history")
				}
			}, withLogInFiles, withShortLog, withSnapshots(2*time.Second, 1))
		})
	}
}

// restartAll stops all nodes, calls configure for each, and starts them again.
func (b *backupTest) restartAll(configure func(i int, cfg *server.Config)) {
	configs := make([]*server.Config, len(b.cluster.Nodes))
	for i, n := range b.cluster.Nodes {
		n.Restart(func(cfg *server.Config) { configs[i] = cfg }) // The node starts from this struct each time.
	}
	b.stopAll()
	for i, cfg := range configs {
		configure(i, cfg)
	}
	for _, n := range b.cluster.Nodes {
		n.Start()
	}
}

func TestNodeWithoutALeaderReportsNoFailure(t *testing.T) {
	runBackupTest(t, 3, func(b *backupTest) {
		b.cluster.Nodes[0].Isolate()
		time.Sleep(3 * time.Minute)
		b.wantCondition("")
	})
}

func TestSnapshotOfAnotherClusterIsACondition(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		foreign := filepath.Join(b.dir, "other.snap")
		b.check(os.WriteFile(foreign, []byte(`{"tkcoord_snapshot": 1, "cluster_id": "other"}`+"\n"), 0o600))
		b.topUp(60)
		b.wantCondition(health.BackupFailed)
		b.check(os.Remove(foreign))
		time.Sleep(6 * time.Second)
		b.wantUpToDate()
	})
}
