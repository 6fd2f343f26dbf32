package history

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
)

// A Writer records the history of one client. Calls and returns are written to the operating system
// before the methods return, so they survive a crash of the client. A Writer is safe for concurrent
// use. It keeps its first error, which Err and Close return.
type Writer struct {
	now func() Time

	mu    sync.Mutex // guards the rest
	file  io.Closer
	buf   *bufio.Writer
	enc   *json.Encoder
	ops   int64
	names map[name]int
	sums  sums
	err   error
}

type name struct{ policy, key string }

// Create begins a record in a file. One that exists is an error: a client that
// starts again is another client.
func Create(path string, h Header) (*Writer, error) {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if err != nil {
		return nil, fmt.Errorf("begin a history: %w", err)
	}
	return NewWriter(f, h, Now)
}

// NewWriter begins a record whose times are read from now, which any number of
// goroutines may call at once.
func NewWriter(to io.WriteCloser, h Header, now func() Time) (*Writer, error) {
	w := &Writer{now: now, file: to, buf: bufio.NewWriterSize(to, 64<<10), names: make(map[name]int), sums: newSums()}
	w.enc = json.NewEncoder(w.buf)
	h.Version = Version
	if h.Began == 0 {
		h.Began = now()
	}
	w.put(line{Head: &h})
	w.flush()
	return w, w.err
}

// Now reads the clock of the record.
func (w *Writer) Now() Time { return w.now() }

// put encodes one line. mu is held, or nobody else has w yet.
func (w *Writer) put(l line) {
	if w.err == nil {
		w.err = w.enc.Encode(l)
	}
}

func (w *Writer) flush() {
	if w.err == nil {
		w.err = w.buf.Flush()
	}
}

// Key returns the number of a key in this file.
func (w *Writer) Key(policy, key string) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.key(policy, key)
}

func (w *Writer) key(policy, key string) int {
	n := name{policy, key}
	k, ok := w.names[n]
	if !ok {
		k = len(w.names) + 1
		w.names[n] = k
		w.put(line{Name: &KeyName{Key: k, Policy: policy, Name: key}})
	}
	return k
}

// Call records that an operation is about to be sent, and returns its number.
// The time is read last, so nothing is sent before it.
func (w *Writer) Call(c Call) int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ops++
	c.Op, c.At = w.ops, w.now()
	w.put(line{Call: &c})
	w.flush()
	return c.Op
}

// Return records how an operation ended. The time is that of the response's
// arrival: read it before anything else is done with the response.
func (w *Writer) Return(r Return) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Return: &r})
	w.flush()
}

// Admit records an admission and the time at which it was decided, which is 0 if it is unknown.
func (w *Writer) Admit(policy, key string, window, units int64, at Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.sums.add(w, bucketKey{key: w.key(policy, key), window: window}, units, at)
	s.recorded = w.now()
}

// Deny records a refused request that began at began and has just returned.
func (w *Writer) Deny(policy, key, why string, cost int64, began Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	s := w.sums.add(w, bucketKey{key: w.key(policy, key), why: why, cost: cost}, cost, w.now())
	s.began = max(s.began, began)
}

// Undo records that an undo of the operation with the given idempotency key is about to be sent.
func (w *Writer) Undo(idempotencyKey string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Undone: &idempotencyKey})
	w.flush()
}

// Hold records for how long a slot was held.
func (w *Writer) Hold(h SlotHold) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Held: &h})
	w.flush()
}

// Reserve records a reservation that its client is done with.
func (w *Writer) Reserve(r Reservation) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Reserved: &r})
	w.flush()
}

// Stack records a stack that has had a response.
func (w *Writer) Stack(s ShadowStack) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Stack: &s})
	w.flush()
}

// Visit records a request of a visitor that has ended.
func (w *Writer) Visit(v Visit) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Visit: &v})
	w.flush()
}

// Request records a request of a black-box run that has ended. The record reaches the file with the next Flush.
func (w *Writer) Request(r Request) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.put(line{Request: &r})
}

// Flush writes the sums of all time buckets that have ended, and returns the Writer's first error.
// Call it about once per BucketWidth, because unwritten sums are lost if the process is killed.
func (w *Writer) Flush() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sums.flush(w, w.now())
	w.flush()
	return w.err
}

// Close writes what is left and ends the record.
func (w *Writer) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.sums.flush(w, Never)
	now := w.now()
	w.put(line{End: &now})
	w.flush()
	return errors.Join(w.err, w.file.Close())
}
