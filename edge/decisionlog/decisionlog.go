// Package decisionlog records the decisions of an edge as JSON lines, which "tkcoord policy preview
// --replay" reads. docs/operators/changing-policies.md describes the format.
//
//	recorder := decisionlog.New(file, decisionlog.Options{})
//	defer recorder.Close()
//	cfg.OnDecision = recorder.Record
package decisionlog

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"sync"

	"github.com/tkcoord/tkcoord/edge"
)

// DefaultBuffer is the default of Options.Buffer.
const DefaultBuffer = 16_384

// Options configures a [Recorder]. The zero value is valid.
type Options struct {
	// Secret, if it is not empty, replaces each key in the log with its [edge.Pseudonym]. All processes
	// whose logs are replayed together need the same secret. In a replay, no key pattern matches a
	// pseudonym, and key records apply only if the replay is given the secret.
	Secret []byte
	// Buffer is the number of decisions that may wait for the writer, besides those that are being
	// written. Each takes about 400 bytes. A value below 1 selects DefaultBuffer.
	Buffer int
}

// A Recorder writes decisions in the background. It never makes a request wait for the writer: if
// its buffer is full, it drops the decision. The log says how many decisions were dropped, so that a
// replay can report the gap. A Recorder is safe for concurrent use, also by several edges.
type Recorder struct {
	out      io.Writer
	secret   []byte
	capacity int
	// wake tells the writing goroutine that there is work, and done is closed when it has ended.
	wake, done chan struct{}

	// Only the writing goroutine uses the fields of this group, until done is closed.
	err      error // the first error of out
	reported int64 // how many of the dropped decisions the log mentions
	midLine  bool  // a failed write has left an incomplete line

	mu      sync.Mutex // guards the remaining fields, and is not held during a write
	queue   []edge.Event
	dropped int64
	closed  bool
}

// New returns a recorder that writes to w. Each write consists of whole lines, so several processes
// can append to one local file. The caller must call Close.
func New(w io.Writer, o Options) *Recorder {
	r := &Recorder{
		out: w, secret: bytes.Clone(o.Secret), capacity: cmp.Or(max(o.Buffer, 0), DefaultBuffer),
		wake: make(chan struct{}, 1), done: make(chan struct{}),
	}
	go r.run()
	return r
}

// Record queues a decision for the log. Use it as [edge.Config.OnDecision].
func (r *Recorder) Record(ev edge.Event) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed || len(r.queue) == r.capacity {
		r.dropped++
		return
	}
	r.queue = append(r.queue, ev)
	if len(r.queue) == 1 {
		r.signal()
	}
}

// Dropped returns how many decisions are missing from the log, because the buffer was full, a write
// failed, or the recorder was closed.
func (r *Recorder) Dropped() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.dropped
}

// Close waits until the queued decisions are written, and returns the first error of the writer. It
// does not close the writer. Close the edge first, so that its last decisions are recorded. Later
// calls return the same result.
func (r *Recorder) Close() error {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	r.signal()
	<-r.done
	return r.err
}

func (r *Recorder) signal() {
	select {
	case r.wake <- struct{}{}:
	default:
	}
}

// run writes the queued decisions until the recorder is closed.
func (r *Recorder) run() {
	defer close(r.done)
	var batch []edge.Event
	var text bytes.Buffer
	for closed := false; !closed; {
		<-r.wake
		r.mu.Lock()
		batch, r.queue, closed = r.queue, batch[:0], r.closed
		dropped := r.dropped
		r.mu.Unlock()

		text.Reset()
		if lost := r.write(&text, batch, dropped); lost > 0 {
			r.mu.Lock()
			r.dropped += lost
			r.mu.Unlock()
		}
		clear(batch)
	}
}

// write encodes a batch into text, followed by the part of dropped that the log does not mention yet,
// and writes it. It returns how many decisions of the batch were not written. A failure does not end
// the recording, because a full disk may have room again later.
func (r *Recorder) write(text *bytes.Buffer, batch []edge.Event, dropped int64) (lost int64) {
	if r.midLine {
		text.WriteByte('\n')
	}
	start := text.Len()
	for i := range batch {
		encode(text, newLine(&batch[i], r.secret))
	}
	if dropped > r.reported {
		encode(text, droppedLine{Op: "dropped", Count: dropped - r.reported})
	}
	if text.Len() == start {
		return 0
	}
	n, err := r.out.Write(text.Bytes())
	if n > 0 {
		r.midLine = text.Bytes()[n-1] != '\n'
	}
	if err == nil {
		r.reported = dropped
		return 0
	}
	if r.err == nil {
		r.err = fmt.Errorf("write the decision log: %w", err)
	}
	return int64(max(0, len(batch)-bytes.Count(text.Bytes()[start:max(start, n)], []byte("\n"))))
}
