package backup

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
)

// archiveInterval is how often the archiver appends the entries that the node has applied.
const archiveInterval = time.Second

// An archiver copies the applied entries from the Raft log to segments. Only its goroutine uses it.
type archiver struct {
	*Writer
	summaries fileCache[segmentSummary]
	// at is the last entry that needs no frame. It is zero before the first round, and after an error.
	at Point
	// path is that of the segment to which the next frame is appended, or "" if that frame begins a segment. size is in bytes.
	path string
	size int64
}

// run archives entries until ctx ends or the Writer is closed.
func (a *archiver) run(ctx context.Context) {
	ticker := time.NewTicker(archiveInterval)
	defer ticker.Stop()
	for isLast := false; ; {
		begun := time.Now()
		err := a.archive(ctx)
		if errors.Is(err, errSegmentChanged) {
			err = a.archive(ctx)
		}
		if ctx.Err() != nil {
			return
		}
		a.finishRound(begun, err)
		if isLast {
			return
		}
		select {
		case <-ticker.C:
		case <-a.stopping:
			isLast = true
		case <-ctx.Done():
			return
		}
	}
}

// finishRound publishes the result of a call of archive.
func (a *archiver) finishRound(begun time.Time, err error) {
	a.mu.Lock()
	isUpToDate := err == nil && a.isRestorable
	if isUpToDate || errors.Is(err, errNoLeader) { // Without a leader, the directory has all that the node has.
		a.restorableAt = begun
	}
	a.mu.Unlock()
	if isUpToDate {
		a.node.RecordBackup(begun)
	}
	if !errors.Is(err, errNoLeader) {
		a.setErr(&a.archiveErr, err)
	}
}

// archive appends frames until the directory has all entries that the node had applied before the call.
func (a *archiver) archive(ctx context.Context) (err error) {
	defer func() {
		if err != nil {
			a.moveTo(Point{})
		}
	}()
	if a.at.Generation != a.node.Replica().Notice().Recovery.Generation {
		if err := a.resume(ctx); err != nil {
			return err
		}
	}
	applied := a.node.AppliedPosition()
	for a.at.Index < applied.Index && ctx.Err() == nil {
		frame, last, err := a.readFrame(applied.Index)
		if err != nil { // Usually the node has installed a snapshot, or has trimmed its log during a stall.
			a.log.Info("the backups continue from a new snapshot, because the next entry cannot be read", "after", a.at.Index, "err", err)
			a.moveTo(Point{a.at.Generation, applied})
			break
		}
		if err := a.appendFrame(frame); err != nil {
			return err
		}
		a.at.LogPosition = last
		a.mu.Lock()
		a.archived = a.at
		a.mu.Unlock()
	}
	return nil
}

// resume finds the entry after which the archiver continues.
func (a *archiver) resume(ctx context.Context) error {
	c, generation, err := a.listVerified(ctx, &a.summaries)
	if err != nil {
		return err
	}
	frameGeneration, lastFrame := c.findLastFrame()
	var candidates []Point
	if frameGeneration == generation {
		// The last frame is written again if possible, because its sync may have failed or may have been interrupted.
		candidates = append(candidates, Point{generation, lastFrame.after}, Point{generation, lastFrame.last})
	}
	if len(c.Snapshots) > 0 && c.Snapshots[0].Header.Generation == generation {
		candidates = append(candidates, c.Snapshots[0].Point())
	}
	applied := a.node.AppliedPosition()
	for _, p := range candidates {
		if _, err := a.node.ReadCommands(p.Index + 1); err == nil && p.Index < applied.Index {
			a.moveTo(p)
			return nil
		}
	}
	a.moveTo(Point{generation, applied})
	return nil
}

// moveTo makes the next frame begin a segment after the entry p, and lets the inspector find out whether a snapshot is needed for that.
func (a *archiver) moveTo(p Point) {
	a.at, a.path = p, ""
	a.mu.Lock()
	a.archived, a.isRestorable = p, false
	a.mu.Unlock()
	if p != (Point{}) {
		select {
		case a.resumed <- struct{}{}:
		default:
		}
	}
}

// readFrame returns the next frame and its last entry. limit is the index of an applied entry with commands, at which the frame ends
// unless it is full before.
func (a *archiver) readFrame(limit uint64) (frame []byte, last transport.LogPosition, _ error) {
	var entries []byte
	last = a.at.LogPosition
	for index := last.Index + 1; index <= limit && len(entries) < fullFrameBytes; index++ {
		data, err := a.node.ReadCommands(index)
		if err != nil {
			return nil, last, err
		}
		if data != nil {
			entries = appendEntry(entries, index-last.Index, data)
			last = transport.LogPosition{Index: index, Checksum: fsm.EntryChecksum(data)}
		}
	}
	if len(entries) == 0 {
		return nil, last, fmt.Errorf("entry %d has no commands", limit)
	}
	return encodeFrame(span{a.at.LogPosition, last}, entries), last, nil
}

// errSegmentChanged means that the archiver's segment is gone, or is no longer as the archiver has left it.
var errSegmentChanged = errors.New("a segment was changed by something else")

// appendFrame writes and syncs the frame that follows a.at. It keeps no file open, so that it notices a directory that was deleted,
// replaced or unmounted.
func (a *archiver) appendFrame(frame []byte) error {
	a.delay()
	if !a.hasRoom(roomForFrames) {
		return errNoRoom
	}
	a.mu.Lock()
	beginsSegment := a.path == "" || a.size >= fullSegmentBytes || a.wantsNewSegment
	a.wantsNewSegment = false
	a.mu.Unlock()
	if a.path != "" {
		if info, err := os.Stat(a.path); err != nil || info.Size() != a.size {
			return fmt.Errorf("%s: %w", a.path, errSegmentChanged)
		}
	}
	if beginsSegment {
		return a.beginSegment(frame)
	}
	f, err := os.OpenFile(a.path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(frame)
	a.size += int64(len(frame))
	return errors.Join(err, f.Sync(), f.Close())
}

// beginSegment implements appendFrame for the first frame of a segment. It may replace a segment whose only frame is written again.
func (a *archiver) beginSegment(frame []byte) error {
	f, err := CreatePartial(a.cfg.Dir)
	if err != nil {
		return err
	}
	defer f.Discard()
	if _, err := f.Write(frame); err != nil {
		return err
	}
	s := segment{clusterID: a.node.Replica().Notice().ClusterID, generation: a.at.Generation, first: a.at.Index + 1, node: a.node.ID()}
	a.path, a.size = filepath.Join(a.cfg.Dir, s.name()), int64(len(frame))
	return f.Publish(a.path, true)
}
