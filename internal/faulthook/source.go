package faulthook

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"
)

// PollEvery is how often a Source looks at its file.
const PollEvery = 5 * time.Millisecond

// A Source has the clocks and delays of a process, with the faults that its
// file says. Before Run these are the faults from when it was opened.
type Source struct {
	*clocks
	path string
	seen os.FileInfo // of the version in effect; nil while there is none

	mu      sync.Mutex // guards the rest
	faults  Faults
	changed chan struct{} // closed when faults are replaced
}

// Open reads the file once. It fails if the file is wrong, and not if it does
// not exist yet.
func Open(path string) (*Source, error) {
	s := &Source{clocks: newClocks(time.Now), path: path, changed: make(chan struct{})}
	if err := s.poll(); err != nil {
		return nil, err
	}
	return s, nil
}

// Run reads the file again whenever it changes, until ctx ends. It returns an
// error if the file is wrong; the process should end then.
func (s *Source) Run(ctx context.Context) error {
	t := time.NewTicker(PollEvery)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		if err := s.poll(); err != nil {
			return fmt.Errorf("fault file: %w", err)
		}
	}
}

// poll reads the file if it was replaced since the last time, which one stat
// tells.
func (s *Source) poll() error {
	info, err := os.Stat(s.path)
	if err != nil && !os.IsNotExist(err) {
		return err
	}
	if sameVersion(s.seen, info) {
		return nil
	}
	f, err := Read(s.path)
	if err != nil {
		return err
	}
	s.seen = info
	s.setFaults(f)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
	close(s.changed)
	s.changed = make(chan struct{})
	return nil
}

func sameVersion(a, b os.FileInfo) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

// Delay delays a write to the log store as the file says. It is for
// transport.NodeConfig.Delay. A write that hangs continues when the file no
// longer says so.
func (s *Source) Delay(string) {
	began := time.Now()
	for {
		f, changed := s.current()
		wait := time.Until(began.Add(time.Duration(f.StoreDelayMS) * time.Millisecond))
		var due <-chan time.Time // never, while writes hang
		if !f.StoreHang {
			if wait <= 0 {
				return
			}
			due = time.After(wait)
		}
		select {
		case <-due:
			return
		case <-changed:
		}
	}
}

// Full reports whether the disk of the log store is full.
func (s *Source) Full() bool {
	f, _ := s.current()
	return f.StoreFull
}

// current returns the faults in effect, and a channel that is closed when they
// change.
func (s *Source) current() (Faults, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.faults, s.changed
}
