// Package faulthook lets the fault suite inject clock and disk faults into a process that it runs.
// The suite describes the faults in a [File], and a [Source] in the process polls that file and
// applies them. Other processes are not affected, so processes on one machine can have different
// clocks.
//
// A tkcoord binary that is built with the faults tag opens a Source for the flag --fault-file. The
// suite's edges use a Source too.
package faulthook

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"

	"github.com/tkcoord/tkcoord/clock"
)

// Faults is the content of a fault file. The zero value injects no faults.
type Faults struct {
	// WallOffsetMS is added to the wall clock. Changing it makes the clock jump.
	WallOffsetMS int64 `json:"wall_offset_ms,omitempty"`
	// WallRatePPM makes the wall clock run faster or slower than real time, in parts per million.
	// Below -1,000,000 the clock runs backwards. Resetting the rate to 0 discards the accumulated
	// drift, as when ntpd steps a clock.
	WallRatePPM int64 `json:"wall_rate_ppm,omitempty"`
	// WallStrobeMS is added to the wall clock during every other period of WallStrobePeriodMS, so
	// that the clock jumps back and forth.
	WallStrobeMS       int64 `json:"wall_strobe_ms,omitempty"`
	WallStrobePeriodMS int64 `json:"wall_strobe_period_ms,omitempty"`

	// MonotonicRatePPM makes the monotonic clock run faster or slower, in parts per million.
	// Changing it does not make the clock jump. All guarantees must hold for rates up to the
	// cluster's drift bound ρ. A higher rate violates assumption A1 of docs/guarantees.md.
	MonotonicRatePPM int64 `json:"monotonic_rate_ppm,omitempty"`

	// StoreDelayMS is added to the duration of each write to the log store.
	StoreDelayMS int64 `json:"store_delay_ms,omitempty"`
	// StoreHang blocks all writes to the log store while it is true. The node may give up earlier,
	// when its own write timeout expires.
	StoreHang bool `json:"store_hang,omitempty"`
	// StoreFull makes all writes to the log store fail, as on a full disk.
	StoreFull bool `json:"store_full,omitempty"`
}

// These constants bound the values in Faults. Rates are in ppm. At minMonotonicRate the monotonic
// clock runs at a tenth of its speed, so it never stops.
const (
	minMonotonicRate = -900_000
	maxRate          = 10_000_000
	// maxOffset, in ms, keeps the wall clock before the year 10000, so that sums do not overflow.
	maxOffset = int64(clock.MaxInstant) / 2
)

// Validate returns an error that lists all values that are out of range.
func (f Faults) Validate() error {
	var errs []error
	within := func(name string, v, lo, hi int64) {
		if v < lo || v > hi {
			errs = append(errs, fmt.Errorf("%s: got %d, want %d to %d", name, v, lo, hi))
		}
	}
	within("wall_offset_ms", f.WallOffsetMS, -maxOffset, maxOffset)
	within("wall_rate_ppm", f.WallRatePPM, -maxRate, maxRate)
	within("wall_strobe_ms", f.WallStrobeMS, -maxOffset, maxOffset)
	within("wall_strobe_period_ms", f.WallStrobePeriodMS, 0, maxOffset)
	within("monotonic_rate_ppm", f.MonotonicRatePPM, minMonotonicRate, maxRate)
	within("store_delay_ms", f.StoreDelayMS, 0, 60_000)
	if f.WallStrobeMS != 0 && f.WallStrobePeriodMS == 0 {
		errs = append(errs, errors.New("wall_strobe_ms without wall_strobe_period_ms"))
	}
	return errors.Join(errs...)
}

// Read returns the faults in the file at path, or no faults if the file does not exist. An unknown
// key is an error, because a test would otherwise pass without the fault ever having been injected.
func Read(path string) (Faults, error) {
	data, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return Faults{}, nil
	}
	if err != nil {
		return Faults{}, err
	}
	var f Faults
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	if err := d.Decode(&f); err != nil {
		return Faults{}, fmt.Errorf("%s: %w", path, err)
	}
	if err := f.Validate(); err != nil {
		return Faults{}, fmt.Errorf("%s: %w", path, err)
	}
	return f, nil
}

// A File is the fault suite's handle for writing the fault file of one process. It is safe for
// concurrent use, so several nemeses can each change their own fields.
type File struct {
	path string

	// mu guards faults and writes to the file.
	mu     sync.Mutex
	faults Faults
}

// NewFile returns a File with no faults. The file at path is not written until Change is called.
func NewFile(path string) *File { return &File{path: path} }

// Path returns the value for --fault-file.
func (f *File) Path() string { return f.path }

// Change calls edit on the faults and atomically replaces the file. The process applies the new
// faults within PollEvery or, if it is paused, when it resumes. If Change fails, the old faults
// stay in effect.
func (f *File) Change(edit func(*Faults)) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := f.faults
	edit(&next)
	if err := next.Validate(); err != nil {
		return err
	}
	data, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := replaceFile(f.path, data); err != nil {
		return fmt.Errorf("fault file: %w", err)
	}
	f.faults = next
	return nil
}

// Faults returns the faults in the file.
func (f *File) Faults() Faults {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.faults
}

// replaceFile atomically replaces the content of the file at path.
func replaceFile(path string, data []byte) error {
	tmp, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+"-*")
	if err != nil {
		return err
	}
	_, err = tmp.Write(data)
	err = errors.Join(err, tmp.Close())
	if err == nil {
		err = os.Rename(tmp.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(tmp.Name()))
	}
	return nil
}
