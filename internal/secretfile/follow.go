// Package secretfile reads a small file, and rereads it when it changes. The files hold secrets, so
// their content is never logged, not even as part of a parse error.
package secretfile

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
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

	mu        sync.Mutex // guards the fields below
	raw       []byte
	value     T
	checkedAt time.Time
	err       error // the error of the last read, which has been logged
}

// Open reads and parses a file. Errors from parse are returned with the file's name and may be
// logged, so they must not quote secrets.
func Open[T any](path string, log *slog.Logger, parse func([]byte) (T, error)) (*File[T], error) {
	f := &File[T]{path: path, parse: parse, log: log}
	if err := f.read(); err != nil {
		return nil, err
	}
	return f, nil
}

// Current returns the file's content, which is at most a second old. While the file is missing or
// invalid, Current returns the last valid content.
func (f *File[T]) Current() T {
	value, _ := f.Status()
	return value
}

// Status is like Current, and also returns what is wrong with the file, or nil.
func (f *File[T]) Status() (T, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if time.Since(f.checkedAt) < recheckInterval {
		return f.value, f.err
	}
	err := f.read()
	switch {
	case err != nil && f.err == nil:
		f.log.Warn("cannot reload the file; keeping its previous content", "file", f.path, "err", err)
	case err == nil && f.err != nil:
		f.log.Info("file is valid again", "file", f.path)
	}
	f.err = err
	return f.value, f.err
}

// read reads the file and parses it if it has changed. The caller holds mu, or is the only user of
// f.
func (f *File[T]) read() error {
	f.checkedAt = time.Now()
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
	f.raw, f.value = append([]byte{}, raw...), v
	return nil
}
