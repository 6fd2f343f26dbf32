// Package journal writes the lines that a node's state machine derives (see fsm.JournalLine) to a file, as JSON.
//
// The node never waits for the file. It hands the lines of each entry to a bounded queue, and one goroutine writes them. Each entry
// that the node passes has either its lines in the file, or a line that names a gap around it. To keep that true across a crash, the
// Writer stores a checkpoint in the data directory: the entry up to which the file is complete and synced. After a restart, the log
// supplies the lines of later entries again, and those that only a snapshot covers are a gap.
//
// This package is not a stable API.
package journal

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/store"
)

// Config says where a node writes its journal. The zero value means that the node has none.
type Config struct {
	// Path is the name of the file. The Writer creates the file whenever it is missing, so a rename rotates it.
	Path string
	// Stream receives the lines if Path is empty.
	Stream io.Writer
	// QueueBytes bounds the memory of the lines that wait to be written. 0 selects 16 MiB, which is about 60,000 lines.
	QueueBytes int
}

// IsEnabled reports whether the node has a journal.
func (c *Config) IsEnabled() bool { return c.Path != "" || c.Stream != nil }

// A GapReason says why a node has not written some lines.
type GapReason string

const (
	// GapOverflow means that the queue was full, because the file was too slow or could not be written.
	GapOverflow GapReason = "overflow"
	// GapSnapshot means that the node has got the state from a snapshot, and has not applied the entries.
	GapSnapshot GapReason = "snapshot"
	// GapSync means that the lines were written, but may not have reached the disk.
	GapSync GapReason = "sync"
)

const (
	defaultQueueBytes = 16 << 20
	// chunkBytes is about the size of the largest write.
	chunkBytes = 64 << 10
	// checkpointFile is the name of the checkpoint in the data directory. The Writer saves it with each snapshot, when it is closed,
	// and after every checkpointLines lines, which bounds the lines that a restart repeats.
	checkpointFile  = "journal-checkpoint"
	checkpointLines = 10_000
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
	node, checkpointPath string
	maxQueued            int
	log                  *slog.Logger

	wake     chan struct{} // has a token if there may be work
	stopping chan struct{} // closed by Close
	done     chan struct{} // closed when the goroutine has ended; nil before Start

	// Only the goroutine uses these fields.
	out     output
	saved   fsm.JournalPosition // the checkpoint
	unsaved int                 // the number of lines since the checkpoint

	mu    sync.Mutex // guards the fields below, and is never held during I/O
	queue []item
	// passed is the last entry whose lines were written, are queued, or belong to a gap. now is its cluster clock.
	passed          fsm.JournalPosition
	now             clock.Millis
	wantsCheckpoint bool
	// isAbandoned is true once Close has returned. The data directory may then belong to another Writer.
	isAbandoned bool
	busySince   time.Time // when the current write began, or zero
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
func New(cfg Config, node, dataDir string, log *slog.Logger) *Writer {
	w := &Writer{
		node: node, checkpointPath: filepath.Join(dataDir, checkpointFile), maxQueued: cfg.QueueBytes, log: log,
		wake: make(chan struct{}, 1), stopping: make(chan struct{}), out: output{path: cfg.Path},
		status: Status{Gaps: map[GapReason]int64{GapOverflow: 0, GapSnapshot: 0, GapSync: 0}},
	}
	if w.maxQueued == 0 {
		w.maxQueued = defaultQueueBytes
	}
	if cfg.Path == "" {
		w.out.use(cfg.Stream)
	}
	// Without a readable checkpoint, the Writer assumes that no line has been written.
	if text, err := os.ReadFile(w.checkpointPath); err == nil && json.Unmarshal(text, &w.saved) == nil {
		w.passed = w.saved
	}
	return w
}

// Start opens the file and begins to write. It fails if the path is unusable. It does not fail if the disk is full, a named pipe has no
// reader or the file system does not respond, because a node must not depend on those.
func (w *Writer) Start() error {
	w.done = make(chan struct{})
	opened := make(chan error, 1)
	go func() {
		defer close(w.done)
		defer w.out.close()
		opened <- w.out.follow()
		w.run()
	}()
	select {
	case err := <-opened:
		mayPass := errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) || errors.Is(err, syscall.ENXIO)
		if !mayPass {
			return err
		}
	case <-time.After(gracePeriod):
	}
	return nil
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
	defer w.mu.Unlock()
	w.isAbandoned = true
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
	if from := m.RecoveredFrom(); from.Generation != 0 && !w.isInGenerationOf(at) {
		first := fsm.JournalPosition{ClusterID: at.ClusterID, Generation: at.Generation}
		w.enqueue(item{own: &Line{
			ID: formatID(first, 0), TimeMs: int64(m.Recovery().At), Kind: KindRecovery, RestoredTo: formatID(from, lastInEntry),
		}})
	}
	w.now, w.wantsCheckpoint = m.Now(), true
	w.addGap(GapSnapshot, w.passed, at)
	w.passed = at
}

// Checkpoint implements transport.Journal.
func (w *Writer) Checkpoint() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.wantsCheckpoint = true
	w.signal()
}

// addGap queues a line that names the entries after one position and up to another as missing. It extends a gap with the same reason at
// the end of the queue instead, so that gaps take bounded memory. w.mu must be held.
func (w *Writer) addGap(reason GapReason, after, upTo fsm.JournalPosition) {
	if after.ClusterID != upTo.ClusterID {
		after = fsm.JournalPosition{ClusterID: upTo.ClusterID}
	}
	after.Index++
	from, to := formatID(after, 0), formatID(upTo, lastInEntry)
	gap := w.findTrailingGap(reason)
	if gap == nil {
		gap = &Line{Kind: KindGap, Node: w.node, Reason: reason, From: from}
		w.status.Gaps[reason]++
		w.enqueue(item{own: gap})
	}
	gap.From, gap.To = min(gap.From, from), max(gap.To, to)
	gap.ID, gap.TimeMs = gap.To+"-"+w.node+"-"+string(reason), int64(w.now)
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
	for isStopping := false; !isStopping; {
		select {
		case <-w.wake:
		case <-w.stopping:
			isStopping = true
		}
		w.mu.Lock()
		items, passed, wantsCheckpoint := w.queue, w.passed, w.wantsCheckpoint
		w.queue, w.wantsCheckpoint = nil, false
		w.mu.Unlock()
		if !w.writeItems(items) {
			return
		}
		if wantsCheckpoint || isStopping || w.unsaved >= checkpointLines {
			w.saveCheckpoint(passed)
		}
	}
}

// writeItems writes the lines of items. It returns false if the Writer was closed before the file took them all.
func (w *Writer) writeItems(items []item) bool {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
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
		w.busySince = time.Now()
		isAbandoned := w.isAbandoned
		w.mu.Unlock()
		if isAbandoned {
			return false
		}
		n, err := w.out.write(text)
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
	w.status.Err, w.busySince = err, time.Time{}
	w.mu.Unlock()
	switch {
	case err != nil && !hadFailed:
		w.log.Warn("the journal cannot be written; the node keeps its lines until the queue is full, and tries again", "err", err)
	case err == nil && hadFailed:
		w.log.Info("the journal is written again")
	}
}

// saveCheckpoint syncs the file, and stores that it is complete up to a position. If the sync fails, the lines since the last
// checkpoint become a gap.
func (w *Writer) saveCheckpoint(at fsm.JournalPosition) {
	if at == w.saved {
		return
	}
	w.out.sync()
	w.unsaved = 0
	err := w.out.takeSyncError()
	w.mu.Lock()
	if err != nil {
		w.addGap(GapSync, w.saved, at)
	}
	isAbandoned := w.isAbandoned
	w.mu.Unlock()
	if err == nil && !isAbandoned {
		text, _ := json.Marshal(at) // A position can always be encoded.
		w.saved, err = at, store.WriteFile(w.checkpointPath, text)
	}
	if err != nil {
		w.log.Warn("failed to save the checkpoint of the journal", "err", err)
	}
}
