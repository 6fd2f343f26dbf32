package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/transport"
)

const (
	// inspectInterval is how often the inspector reads the directory, unless Config.Every is shorter.
	inspectInterval = 5 * time.Second
	// maxSaveDelay is the longest pause after a snapshot has failed.
	maxSaveDelay = time.Minute
	// stallTimeout is for how long the directory may take no part of a snapshot. The node then releases the snapshot's view of the state,
	// which takes memory and can delay scans.
	stallTimeout = 10 * time.Second
	// snapshotChunkBytes is the size of the writes of a snapshot.
	snapshotChunkBytes = 256 << 10
)

// An inspector judges the directory by its files. It saves a snapshot if one is due, or if the files could not restore what the archiver
// has written, whatever the reason for that is. It also prunes the files. Only its goroutine uses it.
type inspector struct {
	*Writer
	summaries fileCache[segmentSummary]
	isIntact  fileCache[bool] // by the path of a snapshot

	// dueAt is when the next snapshot is due, which depends on the snapshot at the path scheduledAfter.
	dueAt          time.Time
	scheduledAfter string
	// saveErr is nil unless the latest snapshot has failed. No other is attempted before retryAt.
	saveErr   error
	saveDelay time.Duration
	retryAt   time.Time
}

// run inspects the directory until ctx ends.
func (n *inspector) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-n.resumed:
		case <-time.After(min(inspectInterval, n.cfg.Every)):
		}
		err := n.maintain(ctx)
		if ctx.Err() == nil && !errors.Is(err, errNoLeader) {
			n.setErr(&n.inspectErr, err)
		}
	}
}

// maintain inspects the directory, and saves a snapshot if necessary.
func (n *inspector) maintain(ctx context.Context) error {
	needsSnapshot, err := n.inspect(ctx)
	if !needsSnapshot {
		n.saveErr, n.saveDelay = nil, 0
		return err
	}
	if time.Now().Before(n.retryAt) && n.saveErr != nil {
		return n.saveErr
	}
	err = n.save(ctx)
	if errors.Is(err, errNoLeader) {
		return err
	}
	if err == nil {
		needsSnapshot, err = n.inspect(ctx)
		if needsSnapshot && err == nil && !n.isKnownRestorable() {
			err = errors.New("the files cannot be restored, although a snapshot was just saved")
		}
	}
	n.saveErr, n.saveDelay = err, min(max(inspectInterval, 2*n.saveDelay), maxSaveDelay, n.cfg.Every)
	n.retryAt = time.Now().Add(n.saveDelay)
	return err
}

func (w *Writer) isKnownRestorable() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.isRestorable
}

// inspect sets Writer.isRestorable, and prunes the files.
func (n *inspector) inspect(ctx context.Context) (needsSnapshot bool, _ error) {
	n.mu.Lock()
	archived := n.archived // NB: This is read first, so the list of files has the entry.
	n.mu.Unlock()
	c, generation, err := n.listVerified(ctx, &n.summaries)
	if errors.Is(err, errNoLeader) {
		return false, err
	}
	isRestorable := false
	defer func() { n.setRestorable(archived, isRestorable) }()
	if err != nil {
		return false, err
	}
	c.RemoveAbandoned()
	n.isIntact.age()
	base := slices.IndexFunc(c.Snapshots, func(s Snapshot) bool { return s.Header.Generation == generation && n.verify(s.Path) })
	if base < 0 {
		return true, nil
	}
	snapshot := c.Snapshots[base]
	reach := snapshot.Header.Index
	if chain := c.chainAfter(snapshot.Point()); len(chain) > 0 {
		reach = chain[len(chain)-1].last.Index
	}
	isRestorable = reach >= archived.Index
	needsCompaction, err := n.prune(c, base)
	if c.foreign != "" { // The node may have begun anew while the disk was not mounted.
		err = fmt.Errorf("%s belongs to another cluster, and a restore needs a directory with only one", c.foreign)
	}
	isUrgent := !isRestorable || needsCompaction || n.hasOutdatedHeader(&snapshot)
	return isUrgent || n.isDueAfter(&snapshot), err
}

// hasOutdatedHeader reports whether s would mislead a restore, which tells by the header whether the node was standalone, and whether
// entries were archived.
func (n *inspector) hasOutdatedHeader(s *Snapshot) bool {
	return s.Header.Standalone != n.node.IsStandalone() || !s.Header.IsContinuous
}

// setRestorable publishes the result of an inspection, which has begun when the archiver was at the entry archived.
func (n *inspector) setRestorable(archived Point, isRestorable bool) {
	n.mu.Lock()
	// If the archiver has moved meanwhile, another inspection follows at once.
	hasMoved := len(n.resumed) > 0 || archived == Point{} || n.archived == Point{}
	isRestorable = isRestorable && !hasMoved
	isFirst := isRestorable && !n.isRestorable
	n.isRestorable = isRestorable
	n.mu.Unlock()
	if isFirst {
		n.node.RecordBackup(time.Now().Add(-archiveInterval))
	}
}

// verify reports whether the state in a snapshot can be restored. It reads each file once, and needs no memory for the state.
func (n *inspector) verify(path string) bool {
	isIntact, err := n.isIntact.get(path, func() (bool, error) {
		f, err := os.Open(path)
		if err != nil {
			return false, err
		}
		defer f.Close()
		err = transport.VerifyBackup(f)
		if errors.Is(err, transport.ErrBackup) {
			n.log.Warn("a backup is damaged", "file", path, "err", err)
			return false, nil
		}
		return true, err
	})
	return isIntact && err == nil
}

// isDueAfter reports whether the next snapshot after s is due. The age of s counts, so that a node that keeps restarting does not replace
// all older snapshots, and so that the nodes that share a directory save one snapshot between them.
func (n *inspector) isDueAfter(s *Snapshot) bool {
	if s.Path != n.scheduledAfter {
		wait := n.cfg.Every - min(max(0, time.Since(s.ModTime)), n.cfg.Every)
		if !n.node.IsLoneVoter() {
			wait += rand.N(n.cfg.Every/10 + 1)
		}
		n.scheduledAfter, n.dueAt = s.Path, time.Now().Add(wait)
	}
	return !time.Now().Before(n.dueAt)
}

// prune deletes the files beyond Config.Keep, and further ones while the node needs their space. It keeps c.Snapshots[base] and all later
// files. needsCompaction is true if the node still needs space, and a new snapshot would replace larger segments.
func (n *inspector) prune(c *Contents, base int) (needsCompaction bool, _ error) {
	if err := c.Prune(max(n.cfg.Keep, base+1)); err != nil {
		return false, err
	}
	for !n.hasRoom(roomForOldFiles) {
		oldest := len(c.Snapshots) - 1
		if oldest == base {
			return int64(len(c.segments)-1)*fullSegmentBytes > c.Snapshots[base].Size, nil
		}
		n.log.Warn("deleting the oldest backup, because the data directory needs the space", "file", c.Snapshots[oldest].Path)
		if err := c.Prune(oldest); err != nil {
			return false, err
		}
	}
	return false, nil
}

// save saves a snapshot of the node's state.
func (n *inspector) save(ctx context.Context) error {
	if !n.hasRoom(roomForSnapshots) {
		return errNoRoom
	}
	f, err := CreatePartial(n.cfg.Dir)
	if err != nil {
		return err
	}
	defer f.Discard()
	b, err := n.node.Backup(ctx)
	if err != nil {
		return errNoLeader
	}
	b.Header.IsContinuous = true
	size, err := n.write(ctx, f, b)
	if err != nil {
		return err
	}
	path, err := f.PublishSnapshot(&b.Header)
	if err != nil {
		return err
	}
	if !n.verify(path) {
		return errors.Join(errors.New("a new snapshot cannot be restored, and was deleted"), remove(path))
	}
	n.mu.Lock()
	n.wantsNewSegment = true
	n.mu.Unlock()
	n.log.Info("snapshot saved", "file", path, "index", b.Header.Index, "bytes", size)
	return nil
}

var errStalled = fmt.Errorf("a write has been blocked for more than %v", stallTimeout)

// write writes b to f, and releases b. It does the latter in time even if it blocks in a write.
func (n *inspector) write(ctx context.Context, f io.Writer, b *transport.Backup) (size int64, _ error) {
	in, out := io.Pipe()
	defer in.Close()
	defer context.AfterFunc(ctx, func() { in.Close() })()
	go func() { // The goroutine ends at the latest when the pipe is closed.
		defer b.Release()
		_, err := b.WriteTo(out)
		out.CloseWithError(err)
	}()
	chunk := make([]byte, snapshotChunkBytes)
	for {
		length, readErr := io.ReadFull(in, chunk)
		isLast := errors.Is(readErr, io.EOF) || errors.Is(readErr, io.ErrUnexpectedEOF)
		if readErr != nil && !isLast {
			return size, readErr
		}
		stall := time.AfterFunc(stallTimeout, func() {
			in.Close()
			n.setErr(&n.inspectErr, errStalled)
		})
		err := n.writeChunk(f, chunk[:length])
		if !stall.Stop() {
			return size, errStalled
		}
		size += int64(length)
		if err != nil || isLast {
			return size, err
		}
	}
}

func (n *inspector) writeChunk(f io.Writer, chunk []byte) error {
	n.delay()
	if !n.hasRoom(roomForSnapshots) {
		return errNoRoom
	}
	_, err := f.Write(chunk)
	return err
}
