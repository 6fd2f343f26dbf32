package transport

import (
	"log/slog"
	"math"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/transport/store"
)

// A DiskLevel says how short of disk space a node is. A higher level is worse.
type DiskLevel uint8

const (
	// DiskOK means that the node has the space that it needs, or cannot measure it.
	DiskOK DiskLevel = iota
	// DiskLow means that the node has less space than it needs.
	DiskLow
	// DiskFull means that the node has also used up three quarters of NodeConfig.DiskReserve.
	DiskFull
)

// DiskStatus describes the file system of a node's data directory. Sizes are in bytes. It is zero
// if the node cannot measure the file system.
type DiskStatus struct {
	Level DiskLevel
	Size  int64
	// Available is the free space, including the node's reserve file.
	Available int64
	// Needed is the space for the reserve, the log's next writes and the next snapshot.
	Needed int64
}

// spare returns how many bytes are available beyond those needed, which may be negative.
func (d DiskStatus) spare() int64 {
	if d.Size == 0 {
		return math.MaxInt64
	}
	return d.Available - d.Needed
}

// diskHysteresis is how many spare bytes a node must have before it returns to DiskOK, so that its
// alarm does not come and go with each snapshot.
const diskHysteresis = store.MaxGrowth + 4*minThreshold

// A diskWatcher compares the free space of a node's file system with what the node needs, and logs
// each change of the DiskLevel. It is safe for concurrent use.
type diskWatcher struct {
	space   *store.Space
	reserve int64 // NodeConfig.DiskReserve
	log     *slog.Logger

	snapshotSize  atomic.Int64 // size of the newest snapshot on disk
	reserveFailed atomic.Bool  // the last attempt to fill the reserve file failed
	// wakeLeader and wakeCompactor are signaled when the level has changed.
	wakeLeader, wakeCompactor chan struct{}

	mu    sync.Mutex // guards level, and orders the measurements
	level DiskLevel
}

func newDiskWatcher(space *store.Space, reserve int64, log *slog.Logger) *diskWatcher {
	return &diskWatcher{space: space, reserve: reserve, log: log, wakeLeader: make(chan struct{}, 1), wakeCompactor: make(chan struct{}, 1)}
}

// reserveFileSize includes store.MaxGrowth, because no append is made with less.
func (w *diskWatcher) reserveFileSize() int64 { return w.reserve + store.MaxGrowth }

// status measures the file system, which takes one system call.
func (w *diskWatcher) status() DiskStatus {
	w.mu.Lock()
	defer w.mu.Unlock()
	u, ok := w.space.Usage()
	if !ok {
		return DiskStatus{}
	}
	// The state may have grown since the last snapshot, so the next one gets twice its size.
	d := DiskStatus{Size: u.Size, Available: u.Free, Needed: w.reserveFileSize() + store.MaxGrowth + 2*w.snapshotSize.Load()}
	switch {
	case d.Available < store.MaxGrowth+w.reserve/4:
		d.Level = DiskFull
	case d.spare() < 0, w.level != DiskOK && d.spare() < diskHysteresis:
		d.Level = DiskLow
	}
	if d.Level != w.level {
		w.announce(d)
		w.level = d.Level
	}
	return d
}

// announce reports that the level changes to that of d. w.mu must be held.
func (w *diskWatcher) announce(d DiskStatus) {
	switch {
	case d.Level == DiskOK:
		w.log.Info("disk space is sufficient again", "available_bytes", d.Available, "needed_bytes", d.Needed)
	case w.level == DiskOK:
		w.log.Error("disk space is low", "available_bytes", d.Available, "needed_bytes", d.Needed)
	}
	for _, wake := range []chan struct{}{w.wakeLeader, w.wakeCompactor} {
		select {
		case wake <- struct{}{}:
		default:
		}
	}
}

// maintainReserve creates the reserve file, and fills it again once the disk has room.
func (w *diskWatcher) maintainReserve() {
	if w.status().Level != DiskOK {
		return
	}
	err := w.space.Reserve(w.reserveFileSize())
	if failedBefore := w.reserveFailed.Swap(err != nil); err != nil && !failedBefore {
		w.log.Warn("no disk space is reserved", "err", err)
	}
}
