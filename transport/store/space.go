package store

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
)

// ErrNoSpace means that a write was not attempted because the disk has too little free space. The
// store is unchanged and remains usable.
var ErrNoSpace = errors.New("not enough disk space")

// MaxGrowth is how many bytes the log may need in addition to its entries. It is the size of a segment
// of WAL, which may have to be copied after a crash, and more than the pages that bbolt rewrites.
const MaxGrowth = 8 << 20

// ReserveFileName is the name of the reserve file in Config.Dir; see Space. The file holds no data,
// and may be deleted while the node is stopped.
const ReserveFileName = "reserve"

// Usage describes a file system, in bytes.
type Usage struct {
	Free int64 // what a process without privileges can still allocate
	Size int64
}

// A Space watches the file system that holds a node's stores. A failed write stops the node, so
// the stores claim the space for each write before they attempt it.
//
// Another program can take all free space at once. A Space therefore keeps a reserve file, and
// shrinks it when a claim cannot be met otherwise. With that space, a node on a full disk can still
// start, vote, record its alarm and commit an operator's commands.
//
// A Space is safe for concurrent use.
type Space struct {
	measure func() (Usage, error) // nil if the stores are not on a file system
	path    string                // of the reserve file
	slack   int64                 // bytes that one write may allocate in addition to its data; walSlack or boltSlack

	mu       sync.Mutex // guards reserved, and the reserve file
	reserved int64      // size of the reserve file
}

func newSpace(dir string, measure func() (Usage, error)) *Space {
	s := &Space{measure: measure, slack: walSlack, path: filepath.Join(dir, ReserveFileName)}
	s.statReserve()
	return s
}

// statReserve updates s.reserved. s.mu must be held once s is shared.
func (s *Space) statReserve() {
	s.reserved = 0
	if info, err := os.Stat(s.path); err == nil {
		s.reserved = info.Size()
	}
}

// usage measures the file system. It returns false if that fails, or if the file system reports no
// size, as some network file systems do.
func (s *Space) usage() (Usage, bool) {
	if s.measure == nil {
		return Usage{}, false
	}
	u, err := s.measure()
	return u, err == nil && u.Size > 0
}

// Usage measures the file system now, and counts the reserve file as free space. It returns false
// if the free space is unknown. No write is refused in that case.
func (s *Space) Usage() (Usage, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	u, ok := s.usage()
	u.Free += s.reserved
	return u, ok
}

// Reserve sets the size of the reserve file. It does nothing if the free space is unknown, or if
// less than MaxGrowth bytes would remain free.
func (s *Space) Reserve(size int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	u, ok := s.usage()
	if !ok {
		return nil
	}
	s.statReserve()
	if size == s.reserved || u.Free-(size-s.reserved) < MaxGrowth {
		return nil
	}
	defer s.statReserve()
	if size < s.reserved {
		return os.Truncate(s.path, size)
	}
	f, err := os.OpenFile(s.path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(extendFile(f, s.reserved, size), f.Close())
}

// claim makes sure that size bytes are free, if necessary by shrinking the reserve file. It fails
// with ErrNoSpace unless another keep bytes remain, either free or in the reserve file.
func (s *Space) claim(size, keep int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	// NB: the space that the reserve file gives up may go to another program, or to the blocks that
	// the file system keeps for root. So the file system is measured again after each step.
	for {
		u, ok := s.usage()
		switch {
		case !ok:
			return nil
		case u.Free+s.reserved < size+keep:
			return fmt.Errorf("%w: %d bytes are free, and the write needs %d", ErrNoSpace, u.Free+s.reserved, size+keep)
		case u.Free >= size:
			return nil
		}
		s.reserved = max(0, s.reserved-max(size-u.Free, smallWrite))
		if err := os.Truncate(s.path, s.reserved); err != nil {
			s.reserved = 0 // the file is gone or cannot be changed
		}
	}
}

// appendRandom writes size bytes that a file system cannot compress.
func appendRandom(f *os.File, size int64) error {
	_, err := io.CopyN(f, rand.Reader, size)
	return err
}
