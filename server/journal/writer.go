// Package journal writes the lines that a node's state machine derives (see fsm.JournalLine) to a file, as JSON.
//
// The node never waits for the file. It hands the lines of each entry to a bounded queue, and one goroutine writes them. Each entry
// that the node passes has either its lines in the file, or a line that names a gap around it. To keep that true across a crash, the
// Writer stores a checkpoint in the data directory: the entry up to which the file is complete and synced. After a restart, the log
// supplies the lines of later entries again, and those that only a snapshot covers are a gap. A [Record] keeps each gap open until
// other nodes are known to have its lines, or an operator has accepted it.
//
// This package is not a stable API.
package journal

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"maps"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// Config says where a node writes its journal. The zero value means that the node has none.
type Config struct {
	// Path is the name of the file. The Writer creates the file whenever it is missing, so a rename rotates it.
	Path string
	// Stream receives the lines if Path is empty.
	Stream io.Writer
	// IsShared is true if other nodes append to the file too. The Writer then does not notice that something else has changed it.
	IsShared bool
	// QueueBytes bounds the memory of the lines that wait to be written. 0 selects 16 MiB, which is about 60,000 lines.
	QueueBytes int
}

// IsEnabled reports whether the node has a journal.
func (c *Config) IsEnabled() bool { return c.Path != "" || c.Stream != nil }

const (
	defaultQueueBytes = 16 << 20
	// chunkBytes is about the size of the largest write.
	chunkBytes = 64 << 10
	// The Writer saves the checkpoint with each snapshot, gap and rotation, when it is closed, and after every checkpointLines lines,
	// which bounds the lines that a restart repeats.
	checkpointLines = 10_000
	// watchInterval is how often a Writer looks at its file, even if it is idle.
	watchInterval = time.Second
	// retryInterval is the pause after a failed write.
	retryInterval = time.Second
	// gracePeriod bounds how long Start and Close give the file to respond.
	gracePeriod = 500 * time.Millisecond
	// stallTimeout is for how long a write may last before Status reports it.
	stallTimeout = 10 * time.Second
)

// errStalled is Status.Err for a write that does not return.
var errStalled = errors.New("a write has been blocked for more than " + stallTimeout.String())

// An item is an element of the queue. It has either the lines of one entry, or one line of the Writer's own.
type item struct {
	at    fsm.JournalPosition
	now   clock.Millis
	lines []fsm.JournalLine
	own   *Line
}

// A Writer implements transport.Journal. Its methods are safe for concurrent use.
type Writer struct {
	node      string
	record    *Record
	maxQueued int
	log       *slog.Logger

	wake     chan struct{} // has a token if there may be work
	stopping chan struct{} // closed by Close
	done     chan struct{} // closed when the goroutine has ended; nil before Start

	// Only the goroutine uses these fields.
	out     output
	saved   fsm.JournalPosition // the checkpoint
	unsaved int                 // the number of lines since the checkpoint
	// written is the entry up to which the queue has been written, and mark describes the file with the latest lines.
	written fsm.JournalPosition
	mark    fileMark
	// isMarkChecked is true once the file in the checkpoint of the previous process has been looked for.
	isMarkChecked bool

	mu    sync.Mutex // guards the fields below, and is never held during I/O
	queue []item
	// passed is the last entry whose lines were written, are queued, or belong to a gap. now is its cluster clock.
	passed          fsm.JournalPosition
	now             clock.Millis
	wantsCheckpoint bool
	// restoredTo is zero unless the node was restored from backups that reach this entry, and knows nothing of the earlier journal.
	restoredTo fsm.JournalPosition
	// isStarted is true once Start no longer waits for the file. rollbackErr is nil unless the file was found to be ahead before that.
	isStarted   bool
	rollbackErr error
	// isAbandoned is true once Close has returned. The file may then belong to another Writer.
	isAbandoned bool
	busySince   time.Time // when the current use of the file began, or zero
	status      Status
}

// Status describes a Writer.
type Status struct {
	// Lines counts the lines that were written, and Gaps the gaps by reason, since the Writer was created.
	Lines int64
	Gaps  map[GapReason]int64
	// QueuedBytes is the memory of the lines of the state machine that are not written yet.
	QueuedBytes int
	// Err is nil unless the latest write has failed, or is blocked.
	Err error
}

// New returns the Writer of the named node, which queues lines until Start is called. The caller must call Close.
func New(cfg Config, node string, record *Record, log *slog.Logger) *Writer {
	w := &Writer{
		node: node, record: record, maxQueued: cfg.QueueBytes, log: log,
		wake: make(chan struct{}, 1), stopping: make(chan struct{}), out: output{path: cfg.Path},
		status: Status{Gaps: map[GapReason]int64{GapOverflow: 0, GapSnapshot: 0, GapSync: 0, GapChanged: 0}},
	}
	if w.maxQueued == 0 {
		w.maxQueued = defaultQueueBytes
	}
	if cfg.Path == "" {
		w.out.use(cfg.Stream)
	} else if !cfg.IsShared {
		w.out.onEnd = w.endFile
	}
	record.mu.Lock()
	defer record.mu.Unlock()
	at := record.stored.JournalPosition
	w.saved, w.written, w.passed, w.mark, record.isStopped = at, at, at, record.stored.File, false
	return w
}

// ErrRolledBack means that the file has lines of entries that the node's log lacks. New lines would get the same IDs.
var ErrRolledBack = errors.New("the data directory has an older history than the journal")

// Start opens the file and begins to write. It fails if the path is unusable. It does not fail if the disk is full, a named pipe has no
// reader or the file system does not respond, because a node must not depend on those.
//
// logEnd is the last entry in the node's log, or zero. If the file has later lines, the node's data was rolled back. Start then fails
// with ErrRolledBack for a lone voter. Any other node records a gap, because the other nodes may still have those entries.
func (w *Writer) Start(logEnd fsm.JournalPosition, isLoneVoter bool) error {
	w.done = make(chan struct{})
	opened := make(chan error, 1)
	go func() {
		defer close(w.done)
		defer w.out.close()
		err := w.open(logEnd, isLoneVoter)
		opened <- err
		if !errors.Is(err, ErrRolledBack) {
			w.run()
		}
	}()
	var err error
	select {
	case err = <-opened:
	case <-time.After(gracePeriod):
	}
	w.mu.Lock()
	w.isStarted = true
	err = cmp.Or(w.rollbackErr, err)
	w.mu.Unlock()
	mayPass := errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.ENXIO)
	if err != nil && !mayPass {
		return err
	}
	// From now on, a restart knows that the node has had a journal.
	w.logSaveError(w.record.save(func(*checkpoint) bool { return w.record.isFirstUse }))
	return nil
}

// open implements Start in the Writer's goroutine. If it finds a rollback only after Start has returned, it records a gap instead.
func (w *Writer) open(logEnd fsm.JournalPosition, isLoneVoter bool) error {
	endBusy := w.beginBusy()
	newest, _ := ParseID(findNewestID(w.out.path))
	endBusy()
	if logEnd.ClusterID != "" && newest.ClusterID == logEnd.ClusterID && Compare(newest, logEnd) > 0 {
		w.mu.Lock()
		if w.isStarted || !isLoneVoter {
			w.addGap(GapRollback, logEnd, newest)
		} else {
			const format = "%w: that has lines of entry %d, and the node's log ends at %d"
			w.rollbackErr = fmt.Errorf(format, ErrRolledBack, newest.Index, logEnd.Index)
		}
		err := w.rollbackErr
		w.mu.Unlock()
		if err != nil {
			return err
		}
	}
	w.noteRestore(newest)
	return w.follow()
}

// beginBusy makes Status report an error if the caller has not called the result within stallTimeout.
func (w *Writer) beginBusy() (end func()) {
	set := func(since time.Time) {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.busySince = since
	}
	set(time.Now())
	return func() { set(time.Time{}) }
}

func (w *Writer) logSaveError(err error) {
	if err != nil {
		w.log.Warn("failed to save the checkpoint of the journal", "err", err)
	}
}

// noteRestore opens a gap for the lines that the lost node may not have written. newest is the last entry with lines in the file.
func (w *Writer) noteRestore(newest fsm.JournalPosition) {
	w.mu.Lock()
	restoredTo := w.restoredTo
	w.mu.Unlock()
	if newest.ClusterID != restoredTo.ClusterID {
		newest = fsm.JournalPosition{ClusterID: restoredTo.ClusterID}
	}
	// The entry newest may have further lines.
	if restoredTo != (fsm.JournalPosition{}) && Compare(newest, restoredTo) <= 0 {
		w.record.add(Gap{From: formatID(newest, 0), To: formatID(restoredTo, lastInEntry), Reason: GapSnapshot})
	}
}

// follow calls output.follow, and keeps w.mark up to date.
func (w *Writer) follow() error {
	defer w.beginBusy()()
	if err := w.out.follow(); err != nil {
		return err
	}
	if !w.isMarkChecked {
		w.isMarkChecked = true
		hasSamePath := w.out.isWatched() && w.mark.Path == absolutePath(w.out.path)
		if hasSamePath && w.mark.matches(w.mark.Path) {
			w.out.adopt(w.mark.Written)
		} else {
			isReplaced := hasSamePath && w.mark.IsFinal && w.out.written.End > 0
			w.endFile(w.mark.Written.End > 0 && (isReplaced || !w.mark.isFound()))
		}
		// NB: This precedes the first write, which a start after a crash would otherwise take for a change by something else.
		w.logSaveError(w.record.save(func(c *checkpoint) bool {
			c.File.IsFinal, w.mark.IsFinal = false, false
			return true
		}))
	}
	if w.out.isWatched() && w.mark.Path == "" {
		w.mark.Path = absolutePath(w.out.path)
	}
	return nil
}

// watch looks for a rotation of the file, and for changes by something else. It ignores errors, which the next write reports.
func (w *Writer) watch() {
	if w.follow() != nil {
		return
	}
	defer w.beginBusy()()
	w.out.scrub()
}

func absolutePath(path string) string {
	if absolute, err := filepath.Abs(path); err == nil {
		return absolute
	}
	return path
}

// endFile must be called when the marked file gets no more lines. If isChanged is true, all its lines become a gap.
func (w *Writer) endFile(isChanged bool) {
	w.mu.Lock()
	if isChanged && w.passed != w.mark.After {
		w.addGap(GapChanged, w.mark.After, w.passed)
	}
	w.wantsCheckpoint = true
	w.signal()
	w.mu.Unlock()
	if isChanged {
		w.log.Warn("something else has changed or deleted the journal; to rotate it, rename it", "file", w.mark.Path)
	}
	w.mark = fileMark{After: w.written}
}

// Close writes the queued lines and saves the checkpoint, as far as the file takes them without delay. The node writes the others, or
// names them as a gap, when it starts again.
func (w *Writer) Close() {
	if w.done == nil {
		return
	}
	close(w.stopping)
	select {
	case <-w.done:
	case <-time.After(gracePeriod):
		w.out.interrupt()
	}
	w.mu.Lock()
	w.isAbandoned = true
	w.mu.Unlock()
	w.record.Close()
}

// Status returns the current status.
func (w *Writer) Status() Status {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.status
	s.Gaps = maps.Clone(s.Gaps)
	if !w.busySince.IsZero() && time.Since(w.busySince) > stallTimeout {
		s.Err = errStalled
	}
	return s
}

// hasPassed reports whether the entry at a position needs no more lines. w.mu must be held.
func (w *Writer) hasPassed(at fsm.JournalPosition) bool {
	return w.isInGenerationOf(at) && at.Index <= w.passed.Index
}

// isInGenerationOf reports whether w.passed has the cluster and the generation of at. w.mu must be held.
func (w *Writer) isInGenerationOf(at fsm.JournalPosition) bool {
	return at.ClusterID == w.passed.ClusterID && at.Generation == w.passed.Generation
}

// Append implements transport.Journal.
func (w *Writer) Append(at fsm.JournalPosition, now clock.Millis, lines []fsm.JournalLine) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.hasPassed(at) {
		return
	}
	w.now = now
	switch size, queued := sizeOf(lines), w.status.QueuedBytes; {
	case len(lines) == 0:
	case queued > 0 && queued+size > w.maxQueued:
		w.addGap(GapOverflow, w.passed, at)
	default:
		w.status.QueuedBytes += size
		w.enqueue(item{at: at, now: now, lines: lines})
	}
	w.passed = at
}

// SkipTo implements transport.Journal.
func (w *Writer) SkipTo(m *fsm.Machine) {
	w.mu.Lock()
	defer w.mu.Unlock()
	at := m.JournalPosition()
	if w.hasPassed(at) {
		return
	}
	from := m.RecoveredFrom()
	isNewGeneration := from.Generation != 0 && !w.isInGenerationOf(at)
	if isNewGeneration {
		w.enqueue(item{own: recoveryLine(m)})
	}
	w.now, w.wantsCheckpoint = m.Now(), true
	gap := w.addGapLine(GapSnapshot, w.passed, at)
	// No operator expects lines from before the node has joined, or from before it has first had a journal.
	gap.IsSettled = w.record.isFirstUse && w.passed == fsm.JournalPosition{}
	// A recovery writes a snapshot whose clock has not advanced yet. Only the recovered node has that snapshot before it starts.
	switch isOwnRecovery := isNewGeneration && !w.isStarted && m.Now() == m.Recovery().At; {
	case isOwnRecovery && gap.IsSettled:
		w.restoredTo = from
	case isOwnRecovery: // A recovery has no lines itself, and discards the entries after from.
		gap.To, gap.IsSettled = formatID(from, lastInEntry), Compare(w.passed, from) >= 0
	}
	w.record.add(gap)
	w.passed = at
}

// Checkpoint implements transport.Journal.
func (w *Writer) Checkpoint() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.wantsCheckpoint = true
	w.signal()
}

// addGap calls addGapLine, and records an open gap. w.mu must be held.
func (w *Writer) addGap(reason GapReason, after, upTo fsm.JournalPosition) {
	w.record.add(w.addGapLine(reason, after, upTo))
	w.wantsCheckpoint = w.wantsCheckpoint || reason != GapSync // A sync that has failed is not repeated at once.
}

// addGapLine queues a line that names the entries after one position and up to another as missing, and returns that gap. It extends a
// gap with the same reason at the end of the queue instead, so that gaps take bounded memory. w.mu must be held.
func (w *Writer) addGapLine(reason GapReason, after, upTo fsm.JournalPosition) Gap {
	if after.ClusterID != upTo.ClusterID {
		after = fsm.JournalPosition{ClusterID: upTo.ClusterID}
	}
	from, to := firstIDAfter(after), formatID(upTo, lastInEntry)
	gap := w.findTrailingGap(reason)
	if gap == nil {
		gap = &Line{Kind: KindGap, Node: w.node, Reason: reason, From: from}
		w.status.Gaps[reason]++
		w.enqueue(item{own: gap})
	}
	gap.From, gap.To = min(gap.From, from), max(gap.To, to)
	gap.ID, gap.TimeMs = gap.To+"-"+w.node+"-"+string(reason), int64(w.now)
	return Gap{From: from, To: to, Reason: reason}
}

// findTrailingGap returns a queued gap with the given reason that no line of the state machine follows, or nil. w.mu must be held.
func (w *Writer) findTrailingGap(reason GapReason) *Line {
	for i := len(w.queue) - 1; i >= 0 && w.queue[i].own != nil; i-- {
		if w.queue[i].own.Reason == reason {
			return w.queue[i].own
		}
	}
	return nil
}

// enqueue adds an item to the queue. w.mu must be held.
func (w *Writer) enqueue(x item) {
	w.queue = append(w.queue, x)
	w.signal()
}

func (w *Writer) signal() {
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

// run writes the queue until the Writer is closed.
func (w *Writer) run() {
	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()
	for isStopping := false; !isStopping; {
		select {
		case <-w.wake:
		case <-ticker.C:
			w.watch()
		case <-w.stopping:
			isStopping = true
			_ = w.follow()
		}
		w.mu.Lock()
		items, passed, wantsCheckpoint := w.queue, w.passed, w.wantsCheckpoint
		w.queue, w.wantsCheckpoint = nil, false
		w.mu.Unlock()
		if !w.writeItems(items) {
			return
		}
		w.written = passed
		w.record.noteWritten(passed)
		if wantsCheckpoint || isStopping || w.unsaved >= checkpointLines {
			w.saveCheckpoint(isStopping)
		}
	}
}

// writeItems writes the lines of items. It returns false if the Writer was closed before the file took them all.
func (w *Writer) writeItems(items []item) bool {
	var text bytes.Buffer
	encoder := newEncoder(&text)
	queuedBytes := 0
	for i, x := range items {
		if x.own != nil {
			_ = encoder.Encode(x.own) // A Line can always be encoded.
		}
		for j := range x.lines {
			_ = encoder.Encode(convertLine(formatID(x.at, j), x.now, &x.lines[j]))
		}
		queuedBytes += sizeOf(x.lines)
		items[i] = item{}
		if text.Len() < chunkBytes && i < len(items)-1 {
			continue
		}
		if !w.writeText(text.Bytes()) {
			return false
		}
		w.mu.Lock()
		w.status.QueuedBytes -= queuedBytes
		w.mu.Unlock()
		text.Reset()
		queuedBytes = 0
	}
	return true
}

// writeText writes whole lines, and retries until it succeeds. It returns false if the Writer was closed before that.
func (w *Writer) writeText(text []byte) bool {
	for {
		w.mu.Lock()
		isAbandoned := w.isAbandoned
		w.mu.Unlock()
		if isAbandoned {
			return false
		}
		n, err := 0, w.follow()
		if err == nil {
			endBusy := w.beginBusy()
			n, err = w.out.write(text)
			endBusy()
		}
		w.recordWrite(bytes.Count(text[:n], []byte{'\n'}), err)
		if err == nil {
			return true
		}
		text = text[n:]
		select {
		case <-time.After(retryInterval):
		case <-w.stopping:
			return false
		}
	}
}

// recordWrite updates the status after a write of the given number of lines, and logs when writes begin or cease to fail.
func (w *Writer) recordWrite(lines int, err error) {
	w.unsaved += lines
	w.mu.Lock()
	hadFailed := w.status.Err != nil
	w.status.Lines += int64(lines)
	w.status.Err = err
	w.mu.Unlock()
	switch {
	case err != nil && !hadFailed:
		w.log.Warn("the journal cannot be written; the node keeps its lines until the queue is full, and tries again", "err", err)
	case err == nil && hadFailed:
		w.log.Info("the journal is written again")
	}
}

// saveCheckpoint syncs the file, and stores that it is complete up to w.written. If the sync fails, the lines since the last
// checkpoint become a gap. isFinal is true if the Writer writes no more.
func (w *Writer) saveCheckpoint(isFinal bool) {
	endBusy := w.beginBusy()
	w.out.sync()
	endBusy()
	w.unsaved = 0
	err := w.out.takeSyncError()
	if err != nil && w.saved != w.written {
		w.mu.Lock()
		w.addGap(GapSync, w.saved, w.written)
		w.mu.Unlock()
	}
	if w.out.isWatched() {
		w.mark.Written, w.mark.TailSum, w.mark.IsFinal = w.out.written, crc32.ChecksumIEEE(w.out.tail), isFinal
	}
	if err == nil {
		w.saved = w.written
		err = w.record.save(func(c *checkpoint) bool {
			c.JournalPosition, c.File = w.saved, w.mark
			return true
		})
	}
	w.logSaveError(err)
}
