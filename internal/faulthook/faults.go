// Package faulthook lets the fault suite put faults into a process that it runs. A
// file says how wrong the clocks of the process are and how slow its disk is,
// and a Source in the process does it. Other processes are not affected, so
// clocks can differ between processes on one machine.
//
// A tkcoord built with the faults tag has a Source behind --fault-file; the
// suite's edges have one as well.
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

// Faults is the content of a fault file. The zero value is a healthy process.
type Faults struct {
	// WallOffsetMS is added to the wall clock, which jumps when it changes.
	WallOffsetMS int64 `json:"wall_offset_ms,omitempty"`
	// WallRatePPM makes the wall clock run faster or slower than real time; below
	// -1,000,000 it runs backwards. When it is set to 0 again the clock jumps back
	// to the right time, as when ntpd steps a clock.
	WallRatePPM int64 `json:"wall_rate_ppm,omitempty"`
	// WallStrobeMS is added to the wall clock in every second period of
	// WallStrobePeriodMS.
	WallStrobeMS       int64 `json:"wall_strobe_ms,omitempty"`
	WallStrobePeriodMS int64 `json:"wall_strobe_period_ms,omitempty"`

	// MonotonicRatePPM makes the monotonic clock run fast or slow. The clock does
	// not jump when it changes. All guarantees must hold for rates up to the ρ of
	// the cluster. A higher rate breaks assumption A1.
	MonotonicRatePPM int64 `json:"monotonic_rate_ppm,omitempty"`

	// StoreDelayMS is how much longer each write to the log store takes.
	StoreDelayMS int64 `json:"store_delay_ms,omitempty"`
	// StoreHang holds each write to the log store until it is false again. The
	// node gives up before that if its own deadline for writes comes first.
	StoreHang bool `json:"store_hang,omitempty"`
	// StoreFull refuses each write to the log store, as a full disk does.
	StoreFull bool `json:"store_full,omitempty"`
}

// Bounds of the rates. At the lower one a monotonic clock runs at a tenth of its
// speed: it never stands still.
const (
	minMonotonicRate = -900_000
	maxRate          = 10_000_000
	// maxOffset keeps sums in range: the wall clock stays before the year 10000.
	maxOffset = int64(clock.MaxInstant) / 2
)

// Validate reports all values that are out of range.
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

// Read returns the faults in a file, none if the file does not exist. An
// unknown key is an error: a fault that does not happen would count as
// survived.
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

// A File is the fault file of one process, for the suite. Safe for concurrent
// use: several faults may change their own fields.
type File struct {
	path string

	mu     sync.Mutex // guards the rest and the file
	faults Faults
}

// NewFile returns the File of a process without faults. Only Change writes it.
func NewFile(path string) *File { return &File{path: path} }

// Path returns the value for --fault-file.
func (f *File) Path() string { return f.path }

// Change edits the faults and replaces the file in one step. The process uses
// them within PollEvery, or as soon as it runs again. After an error the old
// faults stay.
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

// replaceFile exchanges a file's content in one step.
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
