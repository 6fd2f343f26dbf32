package faulthook

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"
)

// PollEvery is how often a Source checks its file for changes.
const PollEvery = 5 * time.Millisecond

// A Source provides a process with clocks and disk behavior that reflect its fault file. Until Run
// is called, it applies the faults that Open read.
type Source struct {
	*clocks
	path string
	// seen describes the version of the file that is in effect. It is nil while the file does not
	// exist.
	seen os.FileInfo

	mu     sync.Mutex // guards the fields below
	faults Faults
	// changed is closed and replaced whenever faults changes.
	changed chan struct{}
}

// Open reads the fault file at path and returns a Source for it. An invalid file is an error, but a
// missing file is not.
func Open(path string) (*Source, error) {
	s := &Source{clocks: newClocks(time.Now), path: path, changed: make(chan struct{})}
	if err := s.poll(); err != nil {
		return nil, err
	}
	return s, nil
}

// Run reloads the file whenever it changes, until ctx ends. It returns an error if the file is
// invalid, in which case the process should exit.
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

// poll reloads the file if a stat shows that the file has changed since the last poll.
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

// Delay blocks a write to the log store for as long as StoreDelayMS and StoreHang require, and
// follows changes of the file while it waits. It is meant for transport.NodeConfig.Delay.
func (s *Source) Delay(string) {
	began := time.Now()
	for {
		f, changed := s.current()
		wait := time.Until(began.Add(time.Duration(f.StoreDelayMS) * time.Millisecond))
		var due <-chan time.Time // due stays nil while writes hang.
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

// Full reports whether writes to the log store should fail as on a full disk.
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
