// Package secretfile reads a small file, and rereads it when it changes. The files hold secrets, so
// their content is never logged, not even as part of a parse error.
package secretfile

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync/atomic"
	"time"
)

// recheckInterval is the minimum time between two reads of a file.
const recheckInterval = time.Second

// maxSize is the maximum size of a file, in bytes.
const maxSize = 1 << 20

// A File holds the parsed content of a file. It is safe for concurrent use.
type File[T any] struct {
	path  string
	parse func([]byte) (T, error)
	log   *slog.Logger

	reloader  *Reader
	raw       []byte // the content that value was parsed from; only read uses it
	value     atomic.Pointer[T]
	isInvalid atomic.Bool // true if an error has been logged, and no recovery since
}

// Open reads and parses a file. Errors from parse are returned with the file's name and may be
// logged, so they must not quote secrets.
func Open[T any](path string, log *slog.Logger, parse func([]byte) (T, error)) (*File[T], error) {
	f := &File[T]{path: path, parse: parse, log: log}
	if err := f.read(); err != nil {
		return nil, err
	}
	f.reloader = NewReloader(path, recheckInterval, f.read)
	return f, nil
}

// Current returns the file's content, which is at most a second old. While the file is missing or
// invalid, or a read of it is slow or blocked, Current returns the last valid content.
func (f *File[T]) Current() T {
	value, _ := f.Status()
	return value
}

// Status is like Current, and also returns what is wrong with the file, or nil.
func (f *File[T]) Status() (T, error) {
	err := f.reloader.Read()
	isInvalid := err != nil
	if f.isInvalid.Load() != isInvalid && f.isInvalid.Swap(isInvalid) != isInvalid {
		if isInvalid {
			f.log.Warn("cannot reload the file; keeping its previous content", "file", f.path, "err", err)
		} else {
			f.log.Info("file is valid again", "file", f.path)
		}
	}
	return *f.value.Load(), err
}

// read reads the file and parses it if it has changed. It must not run concurrently with itself.
func (f *File[T]) read() error {
	in, err := os.Open(f.path)
	if err != nil {
		return err
	}
	defer in.Close()
	raw, err := io.ReadAll(io.LimitReader(in, maxSize+1))
	if err != nil {
		return err
	}
	if len(raw) > maxSize {
		return fmt.Errorf("%s: more than %d bytes", f.path, maxSize)
	}
	if f.raw != nil && bytes.Equal(raw, f.raw) {
		return nil
	}
	v, err := f.parse(raw)
	if err != nil {
		return fmt.Errorf("%s: %w", f.path, err)
	}
	f.raw = append([]byte{}, raw...)
	f.value.Store(&v)
	return nil
}
