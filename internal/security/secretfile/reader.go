package secretfile

import (
	"fmt"
	"sync"
	"time"
)

const (
	// reloadPatience is how long after its start a reload may delay requests.
	reloadPatience = 100 * time.Millisecond
	// blockedAfter is the time after which a read that has not returned counts as an error.
	blockedAfter = 2 * time.Second
)

// A Reader runs a function that reads files, and shields its callers from a read that blocks, as on a hung mount. The function runs
// in its own goroutine, never concurrently with itself, and must not hold a lock that the callers need while it reads. A Reader is
// safe for concurrent use.
type Reader struct {
	name               string // of the files, for errors
	read               func() error
	interval, patience time.Duration

	mu        sync.Mutex // guards the fields below
	startedAt time.Time
	done      chan struct{} // closed when the running read returns; nil if none is running
	err       error         // the result of the last read that has returned
}

// NewReloader returns a Reader for files that have just been read and that requests depend on. It calls read at most once per
// interval, and waits only briefly for it.
func NewReloader(name string, interval time.Duration, read func() error) *Reader {
	return &Reader{name: name, read: read, interval: interval, patience: reloadPatience, startedAt: time.Now()}
}

// NewChecker returns a Reader that calls read on each use, and waits until read returns or counts as blocked.
func NewChecker(name string, read func() error) *Reader {
	return &Reader{name: name, read: read, patience: blockedAfter}
}

// Read starts a read if one is due, and waits a bounded time for a running read. It returns an error if that read is blocked, and
// otherwise the result of the last read that has returned.
func (r *Reader) Read() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.done == nil && time.Since(r.startedAt) >= r.interval {
		r.startedAt, r.done = time.Now(), make(chan struct{})
		go r.run()
	}
	if r.done == nil {
		return r.err
	}
	if done, wait := r.done, r.patience-time.Since(r.startedAt); wait > 0 {
		r.mu.Unlock()
		select {
		case <-done:
		case <-time.After(wait):
		}
		r.mu.Lock()
	}
	if r.done != nil && time.Since(r.startedAt) >= blockedAfter {
		return fmt.Errorf("%s: a read has been blocked for more than %v, and the next read waits for its end or for a restart",
			r.name, blockedAfter)
	}
	return r.err
}

func (r *Reader) run() {
	err := r.read()
	r.mu.Lock()
	defer r.mu.Unlock()
	close(r.done)
	r.done, r.err = nil, err
}
