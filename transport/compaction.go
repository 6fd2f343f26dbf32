package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/store"
	"github.com/tkcoord/tkcoord/transport/stream"
)

// A compactor takes a node's snapshots and trims its log. Raft's own compaction is switched off,
// because it counts only entries, and looks at them only every few seconds.
// docs/decisions/storage.md gives the reasons for the design.
//
// The backlog is the size of the committed entries after the newest snapshot. A restart replays
// them, and they cannot be deleted.
type compactor struct {
	cfg     *NodeConfig
	log     *slog.Logger
	raft    *raft.Raft
	stores  *store.Store
	replica *Replica
	trans   *stream.Transport
	disk    *diskWatcher

	wakeup     chan struct{}                     // signaled when a snapshot may be due
	snapshot   atomic.Pointer[raft.SnapshotMeta] // the newest snapshot that Raft uses; its index is 0 if there is none
	trimmedFor atomic.Uint64                     // index of the newest snapshot after which the log was trimmed
	running    atomic.Bool                       // a snapshot is being taken
	failing    atomic.Bool                       // the last snapshot failed, or there is no room for one
}

// logLimits are the sizes in bytes that bound the log.
type logLimits struct {
	// threshold is the backlog at which a snapshot is due.
	threshold int64
	// backlog is the largest permitted backlog, at which new entries have to wait for a snapshot.
	// Above three quarters of it, the leader proposes only renewals and its own and the operators'
	// commands. Above half of it, the snapshot is written without pauses.
	backlog int64
	// trailing is how much of the log before the snapshot is kept, and catchUp is how much is kept at
	// most while a follower needs it.
	trailing, catchUp int64
}

// minThreshold is the backlog below which a lack of disk space does not cause a snapshot. It is two
// entries of the largest size.
const minThreshold = 1 << 20

// newLogLimits returns the limits for a state of stateSize bytes, on a disk that has spare bytes
// more than the node needs.
//
// The threshold is at least the size of the state, so that a node never writes more for snapshots
// than for its log (Ongaro's dissertation, section 5.1.2). All limits shrink with the spare space,
// so the log alone never fills the disk, and a node frees its log before it raises an alarm.
func newLogLimits(c *NodeConfig, stateSize, spare int64) logLimits {
	threshold := max(c.SnapshotBytes, stateSize)
	// Round down to whole mebibytes, so that not every change of the free space causes a deletion.
	quarter := max(0, spare/4) &^ (1<<20 - 1)
	return logLimits{
		threshold: min(threshold, max(quarter, minThreshold)),
		backlog:   4 * max(min(threshold, quarter), minThreshold),
		trailing:  min(c.TrailingBytes, quarter),
		catchUp:   min(4*threshold, 2*quarter),
	}
}

func newCompactor(n *Node) *compactor {
	c := &compactor{
		cfg: &n.cfg, log: n.log, raft: n.raft, stores: n.stores, replica: n.replica, trans: n.trans, disk: n.disk,
		wakeup: make(chan struct{}, 1),
	}
	c.snapshot.Store(&raft.SnapshotMeta{})
	c.findSnapshot()
	c.trimmedFor.Store(c.snapshot.Load().Index)
	return c
}

func (c *compactor) limits(disk DiskStatus) logLimits {
	return newLogLimits(c.cfg, c.replica.stateSize.Load(), disk.spare())
}

// compactEvery is how often the compactor looks at the log and the disk if nothing wakes it.
const compactEvery = time.Second

// run takes snapshots, trims the log and maintains the disk's reserve until ctx ends.
func (c *compactor) run(ctx context.Context) error {
	period := min(compactEvery, c.cfg.SnapshotInterval)
	ticker := time.NewTicker(period)
	defer ticker.Stop()
	finished := make(chan error, 1)
	var taking sync.WaitGroup
	defer taking.Wait()
	// Entries alone cause no snapshot before countAt, and nothing does before retryAt.
	countAt, retryAt, retryDelay := c.nextCount(), time.Time{}, period
	for {
		c.findSnapshot()
		c.freeSpace()
		if !c.running.Load() {
			c.replica.hurry.Store(false)
			if now := time.Now(); !now.Before(retryAt) && c.isSnapshotDue(!now.Before(countAt)) {
				c.running.Store(true)
				taking.Go(func() { finished <- c.takeSnapshot(ctx) }) // ends with ctx
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		case <-c.wakeup:
		case <-c.disk.wakeCompactor:
		case err := <-finished:
			c.failing.Store(err != nil)
			c.running.Store(false)
			if err == nil {
				countAt, retryDelay = c.nextCount(), period
			} else {
				retryAt, retryDelay = time.Now().Add(retryDelay), min(2*retryDelay, c.cfg.SnapshotInterval)
			}
		}
	}
}

// nextCount returns when the number of entries may next cause a snapshot. The time is random, so
// that the nodes do not all take their snapshots at once.
func (c *compactor) nextCount() time.Time {
	return time.Now().Add(c.cfg.SnapshotInterval + rand.N(c.cfg.SnapshotInterval))
}

// findSnapshot updates c.snapshot. It asks Raft and not the store, because Raft starts from an
// older snapshot if the newest is damaged, and the log after the older one must then be kept.
func (c *compactor) findSnapshot() {
	index, _ := strconv.ParseUint(c.raft.Stats()["last_snapshot_index"], 10, 64)
	if index == c.snapshot.Load().Index {
		return
	}
	metas, _ := c.stores.Snapshots.List() // after an error, the next call tries again
	for _, m := range metas {
		if m.Index == index {
			c.snapshot.Store(m)
			c.disk.snapshotSize.Store(m.Size)
			c.failing.Store(false)
			return
		}
	}
}

// isSnapshotDue reports whether the applied entries after the newest snapshot have reached the
// threshold in bytes or, if byCount is true, the threshold in entries.
func (c *compactor) isSnapshotDue(byCount bool) bool {
	after, applied := c.snapshot.Load().Index, c.replica.applied.Load()
	// The threshold in entries grows with the state, because writing a large state takes longer than replaying a few entries.
	stateMebibytes := uint64(max(1, c.replica.stateSize.Load()>>20))
	hasManyEntries := applied > after && (applied-after)/stateMebibytes >= c.cfg.SnapshotThreshold
	return byCount && hasManyEntries || c.stores.Sizes.Between(after, applied) >= c.limits(c.disk.status()).threshold
}

// takeSnapshot takes a snapshot, unless one of the previous size would not fit on the disk. Raft
// logs why a snapshot failed, and the diskWatcher logs a lack of space.
func (c *compactor) takeSnapshot(ctx context.Context) error {
	if err := c.stores.Space.ClaimSnapshot(c.snapshot.Load().Size); err != nil {
		return err
	}
	return hraft.AwaitCall(ctx, func() error { return c.raft.Snapshot().Error() })
}

// freeSpace trims the log, and deletes the older snapshots if the disk is nearly short of space.
func (c *compactor) freeSpace() {
	disk, snapshot := c.disk.status(), c.snapshot.Load().Index
	limits := c.limits(disk)
	cut := max(snapshot-min(snapshot, c.cfg.TrailingLogs), c.stores.Sizes.Cut(snapshot, limits.trailing))
	if needed, ok := c.trans.CatchingUp(); ok {
		cut = min(cut, max(needed, c.stores.Sizes.Cut(snapshot, limits.catchUp)))
	}
	err := c.stores.Trim(min(cut, snapshot))
	c.trimmedFor.Store(snapshot)
	if disk.spare() < disk.Needed {
		err = errors.Join(err, c.stores.RemoveSnapshotsBefore(snapshot))
	}
	if err != nil {
		c.log.Debug("disk space not freed", "err", err) // a failed store and a full disk are logged elsewhere
	}
	c.disk.maintainReserve()
}

// checkBacklog is called before entries are appended. It starts or hurries a snapshot as the
// backlog requires, and returns which commands have to wait for that snapshot.
//
// While snapshots fail, nothing waits. The log then grows until the disk is short of space.
func (c *compactor) checkBacklog(disk DiskStatus) restriction {
	limits := c.limits(disk)
	backlog := c.stores.Sizes.Between(c.trimmedFor.Load(), c.raft.CommitIndex())
	if backlog < limits.threshold || c.failing.Load() {
		return restriction{}
	}
	if !c.running.Load() {
		select {
		case c.wakeup <- struct{}{}:
		default:
		}
	} else if backlog >= limits.backlog/2 {
		c.replica.hurry.Store(true)
	}
	if backlog < limits.backlog/4*3 {
		return restriction{}
	}
	r := restriction{renewal, fmt.Errorf("%w: %d bytes of the log wait for a snapshot", ErrOverloaded, backlog)}
	if backlog >= limits.backlog {
		r.least = essential
	}
	return r
}

// filterAppend is the stream.AppendFilter of a node. It refuses entries for which the disk or the
// limit of the backlog leaves no room. The node then lags, but still votes and answers heartbeats.
func (c *compactor) filterAppend(req *raft.AppendEntriesRequest) error {
	skipCovered(req, c.snapshot.Load())
	if len(req.Entries) == 0 {
		return nil
	}
	if r := c.checkBacklog(c.disk.status()); r.least == essential {
		return r.err
	}
	return c.stores.Space.ClaimAppend(req.Entries)
}

// skipCovered removes the entries that a snapshot covers from a request, which the leader repeats
// if it missed the response. They are committed, so they equal the leader's. But they may have been
// trimmed, in which case Raft would reject the request. The leader would then send an older snapshot
// again and again, because stream.Transport discards it.
func skipCovered(req *raft.AppendEntriesRequest, snapshot *raft.SnapshotMeta) {
	if req.PrevLogEntry >= snapshot.Index || req.Term < snapshot.Term {
		return
	}
	req.Entries = req.Entries[min(snapshot.Index-req.PrevLogEntry, uint64(len(req.Entries))):]
	req.PrevLogEntry, req.PrevLogTerm = snapshot.Index, snapshot.Term
}
