package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

// parseUntil parses the value of --until, which may be empty.
func parseUntil(text string, now time.Time) (backup.Until, error) {
	if index, err := strconv.ParseUint(text, 10, 64); err == nil && index > 0 {
		return backup.Until{Index: index}, nil
	}
	ms, err := parseSince(text, now)
	if err != nil || text == "0" || (ms == 0 && text != "") {
		return backup.Until{}, usagef("--until: got %q, want a time such as 2006-01-02T15:04:05Z, how long ago, such as 10m, "+
			"or the index of a log entry", text)
	}
	return backup.Until{Time: clock.Millis(ms)}, nil
}

// A backupState is the state that a snapshot file or a directory of backups has.
type backupState struct {
	*backup.Restored
	isDirectory bool
	until       backup.Until
	// index and now are the last entry and the cluster clock of Machine before any recovery.
	index uint64
	now   clock.Millis
}

// loadBackup returns the state in a snapshot file, or in a directory of backups at the moment until. It warns of the snapshots that it
// has had to skip.
func (a *cli) loadBackup(ctx context.Context, path string, until backup.Until) (_ *backupState, err error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	s := &backupState{isDirectory: info.IsDir(), until: until}
	switch {
	case s.isDirectory:
		s.Restored, err = loadDirectory(ctx, path, until)
	case until != backup.Until{}:
		return nil, usagef("--until: it needs a directory of backups, and %s is a file", path)
	default:
		s.Restored, err = loadFile(path)
	}
	if err != nil {
		return nil, err
	}
	for _, skipped := range s.Skipped {
		fmt.Fprintf(a.stderr, "warning: skipping %s\n", oneLine(skipped.Error()))
	}
	hasClockAlarm := slices.ContainsFunc(s.Machine.Alarms(), func(a fsm.RaisedAlarm) bool {
		return a.Kind == fsm.AlarmClock || a.Kind == fsm.AlarmClockJump
	})
	if until.Time != 0 && hasClockAlarm {
		return nil, usagef("--until: the cluster clock differed from the wall clock at that time, so give an index; the last before %s "+
			"on the cluster clock is %d, and the IDs in the journal have others", formatMillis(int64(until.Time)), s.Machine.Index())
	}
	s.index, s.now = s.Machine.Index(), s.Machine.Now()
	return s, nil
}

// loadFile reads a snapshot file once, so that it may be a pipe.
func loadFile(path string) (*backup.Restored, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	head, m, err := transport.ReadBackup(f)
	if errors.Is(err, transport.ErrBackup) {
		return nil, hint(fmt.Errorf("%s: %w", path, err), "use an older snapshot")
	}
	snapshot := backup.Snapshot{Path: path, Header: head, Size: info.Size()}
	return &backup.Restored{Machine: m, Snapshot: snapshot, Newest: snapshot.Point()}, err
}

func loadDirectory(ctx context.Context, dir string, until backup.Until) (*backup.Restored, error) {
	c, err := listBackups(dir)
	if err != nil {
		return nil, err
	}
	if newest := c.Newest(); until.Index > newest.Index { // The number may be a Unix time.
		return nil, usagef("--until: got the index %d, but the backups end at entry %d", until.Index, newest.Index)
	}
	restored, err := c.Restore(ctx, until)
	incomplete, isIncomplete := errors.AsType[*backup.IncompleteError](err)
	switch {
	case ctx.Err() != nil:
		return nil, errInterrupted
	case errors.Is(err, fsm.ErrNewFormat):
		return nil, hint(err, "upgrade tkcoord here")
	case isIncomplete:
		return nil, hint(err, "--until %d restores the state of %s, and discards everything later", incomplete.Index,
			formatMillis(int64(incomplete.Time)))
	case errors.Is(err, backup.ErrNoSnapshot) && until != backup.Until{}:
		oldest := c.Snapshots[len(c.Snapshots)-1].Header
		return nil, hint(err, "the oldest has entry %d of %s", oldest.Index, formatMillis(int64(oldest.Clock)))
	}
	return restored, err
}

// isContinuous reports whether the state includes the entries that a node has archived after the snapshot.
func (s *backupState) isContinuous() bool {
	return s.isDirectory && (s.Snapshot.Header.IsContinuous || s.Entries > 0)
}

// report describes the state. It must be called before a recovery changes Machine.
func (s *backupState) report() *snapshotReport {
	r := newSnapshotReport(s.Snapshot.Path, s.Snapshot.Header, s.Snapshot.Size)
	r.addContents(s.Machine)
	if s.isContinuous() || s.until != (backup.Until{}) {
		r.Log = &logReport{Entries: s.Entries, LastIndex: s.index, LastMs: int64(s.now), NewestIndex: s.Newest.Index}
		r.Log.DiscardedTopUps, r.Log.hasLimit = s.DiscardedTopUps, s.until != backup.Until{}
	}
	return r
}
