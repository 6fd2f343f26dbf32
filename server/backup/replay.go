package backup

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/transport"
)

// This file rebuilds states from the files of one cluster. No node needs to run.

// Load verifies the snapshot, and returns its state. It fails with transport.ErrBackup if the file is damaged.
func (s *Snapshot) Load() (*fsm.Machine, error) {
	f, err := os.Open(s.Path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	_, m, err := transport.ReadBackup(f)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", s.Path, err)
	}
	return m, nil
}

// A replayer applies the entries of segments to a state.
type replayer struct {
	contents *Contents
	machine  *fsm.Machine
	// at is the last entry that machine has applied, and now is its cluster clock after that entry. Both stay valid after a halt.
	at  Point
	now clock.Millis
}

func (c *Contents) newReplayer(s *Snapshot) (*replayer, error) {
	m, err := s.Load()
	return &replayer{c, m, s.Point(), s.Header.Clock}, err
}

// errOtherHistory means that two files disagree about an entry.
var errOtherHistory = errors.New("it continues another history of the cluster, as after a rollback of a node's disk")

// advance applies the entries up to the index limit, as far as none is missing. It calls visit after each.
func (r *replayer) advance(ctx context.Context, limit uint64, visit func(*fsm.Outcome) error) error {
	for _, s := range r.contents.chainAfter(r.at) {
		if r.at.Index >= limit {
			break
		}
		frames, err := s.segment.readFrames()
		if err != nil {
			return err
		}
		for i := range frames {
			if err := r.applyFrame(ctx, &frames[i], limit, visit); err != nil {
				return fmt.Errorf("%s: %w", s.segment.path, err)
			}
		}
	}
	return nil
}

// applyFrame implements advance for one frame. It does nothing unless the frame has the next entry.
func (r *replayer) applyFrame(ctx context.Context, f *frame, limit uint64, visit func(*fsm.Outcome) error) error {
	if !f.continues(r.at.Index) || r.at.Index >= limit {
		return nil
	}
	entries, err := f.decodeEntries()
	if err := errors.Join(err, ctx.Err()); err != nil {
		return err
	}
	previous := f.after
	for _, e := range entries {
		position := transport.LogPosition{Index: e.index, Checksum: fsm.EntryChecksum(e.data)}
		if e.index > r.at.Index && e.index <= limit {
			if previous.Index != r.at.Index || previous.Contradicts(r.at.LogPosition) {
				return errOtherHistory
			}
			out, err := transport.ApplyCommands(r.machine, e.index, e.data)
			if err != nil {
				return err
			}
			r.at.LogPosition, r.now = position, out.Now
			if err := visit(&out); err != nil {
				return err
			}
		}
		previous = position
	}
	return nil
}

// A Visitor receives the history of a cluster from Contents.Replay. It must neither modify nor retain its arguments. An error ends
// the replay.
type Visitor struct {
	// Snapshot is called with the first state, and whenever the replay continues from a snapshot because it lacks the entries before.
	Snapshot func(m *fsm.Machine) error
	// Entry is called after each entry. The outcome has the lines of the journal.
	Entry func(m *fsm.Machine, out *fsm.Outcome) error
	// Problem is called for each file that is damaged, and each entry that cannot be applied.
	Problem func(error)
}

// Replay visits all states that the files of one cluster have, in order. It begins with the newest snapshot that is not after from, or
// else with the oldest one.
func (c *Contents) Replay(ctx context.Context, from Point, v Visitor) error {
	isLater := func(s Snapshot) bool { return s.Point().Compare(from) > 0 }
	earlier := slices.DeleteFunc(slices.Clone(c.Snapshots), isLater)
	later := slices.Clone(c.Snapshots[:len(c.Snapshots)-len(earlier)])
	slices.Reverse(later)
	var reached Point
	for _, s := range append(earlier, later...) {
		if s.Point().Compare(reached) <= 0 {
			continue
		}
		r, err := c.newReplayer(&s)
		if err != nil {
			v.Problem(err)
			continue
		}
		if err := r.visitAll(ctx, v); err != nil {
			return err
		}
		reached = r.at
	}
	return nil
}

// visitAll implements Contents.Replay from one snapshot on, until an entry is missing.
func (r *replayer) visitAll(ctx context.Context, v Visitor) error {
	r.machine.EnableJournal()
	visitErr := v.Snapshot(r.machine)
	if visitErr != nil {
		return visitErr
	}
	err := r.advance(ctx, math.MaxUint64, func(out *fsm.Outcome) error {
		visitErr = v.Entry(r.machine, out)
		return visitErr
	})
	if visitErr != nil || ctx.Err() != nil {
		return errors.Join(visitErr, ctx.Err())
	}
	if err != nil {
		v.Problem(err)
	}
	return nil
}

// Until says which moment to restore. At most one field is set, and the zero value selects the newest moment.
type Until struct {
	// Index is that of the last entry to apply.
	Index uint64
	// Time is on the cluster clock. The restore stops before the first entry that leaves the clock beyond it.
	Time clock.Millis
}

// allows reports whether a state with the given last entry and cluster clock is not beyond u.
func (u Until) allows(index uint64, now clock.Millis) bool {
	return (u.Index == 0 || index <= u.Index) && (u.Time == 0 || now <= u.Time)
}

// Restored is the result of Contents.Restore.
type Restored struct {
	Machine *fsm.Machine
	// Snapshot is the one with which the restore has begun, and Entries is the number of entries that it has applied to that.
	Snapshot Snapshot
	Entries  int64
	// Skipped has an error for each newer snapshot that cannot be read.
	Skipped []error
	// Newest is the newest entry in the directory. Machine lacks it only if an earlier moment was asked for.
	Newest Point
	// DiscardedTopUps is the number of top-ups that Machine lacks because they came after the requested moment. It counts only the
	// top-ups that a journal records: those of balances, and those under policies with `journal: true`.
	DiscardedTopUps int64
}

// An IncompleteError reports that a restore cannot get past an entry, and has not reached the moment that was asked for.
type IncompleteError struct {
	// Index is that of the last entry that can be restored, and Time is the cluster clock after that entry.
	Index uint64
	Time  clock.Millis
	Err   error
}

func (e *IncompleteError) Error() string { return e.Err.Error() }
func (e *IncompleteError) Unwrap() error { return e.Err }

// ErrNoSnapshot means that the directory has no readable snapshot from before the moment that was asked for.
var ErrNoSnapshot = errors.New("no snapshot")

// Restore returns the state of one cluster at a moment. It fails with ErrNoSnapshot or an *IncompleteError, and never returns
// an older state than the files could have given without their damage.
func (c *Contents) Restore(ctx context.Context, until Until) (*Restored, error) {
	newest := c.Newest()
	restored := &Restored{Newest: newest, Skipped: slices.Clone(c.Unreadable)}
	r, err := c.beginRestore(restored, until)
	if err != nil {
		return nil, err
	}
	limit := uint64(math.MaxUint64)
	if until != (Until{}) {
		// Only applying an entry shows where it leaves the clock, because it may be a clock step. So a first pass looks ahead.
		r.machine = nil
		limit, err = c.lookAhead(ctx, restored, until)
		if err != nil {
			return nil, err
		}
		r, err = c.newReplayer(&restored.Snapshot)
		if err != nil {
			return nil, err
		}
	}
	err = r.advance(ctx, limit, func(*fsm.Outcome) error {
		restored.Entries++
		return nil
	})
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	if err == nil && r.at.Index < limit && r.at.Compare(newest) < 0 {
		_, unreadable := c.findSpansAfter(r.at)
		err = errors.Join(fmt.Errorf("%s lacks the entries after %d, and has had later ones up to %d", c.Dir, r.at.Index, newest.Index),
			unreadable)
	}
	if err != nil {
		return nil, &IncompleteError{r.at.Index, r.now, err}
	}
	restored.Machine = r.machine
	return restored, nil
}

// beginRestore loads the newest readable snapshot that is not beyond until, and sets the fields Snapshot and Skipped.
func (c *Contents) beginRestore(restored *Restored, until Until) (*replayer, error) {
	for _, s := range c.Snapshots {
		if !until.allows(s.Header.Index, s.Header.Clock) {
			continue
		}
		r, err := c.newReplayer(&s)
		if err == nil || errors.Is(err, fsm.ErrNewFormat) { // The entries after an older snapshot would have that format too.
			restored.Snapshot = s
			return r, err
		}
		restored.Skipped = append(restored.Skipped, err)
	}
	return nil, errors.Join(append([]error{fmt.Errorf("%s has %w that can be used", c.Dir, ErrNoSnapshot)}, restored.Skipped...)...)
}

// lookAhead returns the index of the last entry to apply to restored.Snapshot, and sets restored.DiscardedTopUps. If entries are missing
// or unusable before the moment until is reached, the result is beyond them.
func (c *Contents) lookAhead(ctx context.Context, restored *Restored, until Until) (limit uint64, _ error) {
	start := restored.Snapshot.Point()
	limit = start.Index
	// isDecided is true once limit is final.
	isDecided := until.Index == start.Index
	var topUps []uint64 // the index of each that is discarded
	generation := start.Generation
	err := c.Replay(ctx, start, Visitor{
		Snapshot: func(m *fsm.Machine) error {
			switch {
			case isDecided || m.Index() == start.Index:
			case m.Generation() == start.Generation: // The entries before this snapshot are missing.
				limit, isDecided = math.MaxUint64, true
			case until.Index != 0:
				return fmt.Errorf("%s has no entry %d: a recovery has skipped the indexes after %d", c.Dir, until.Index, limit)
			default:
				isDecided = true
			}
			if m.Generation() > generation { // That recovery has discarded the entries after its state already.
				generation = m.Generation()
				topUps = slices.DeleteFunc(topUps, func(index uint64) bool { return index > m.RecoveredFrom().Index })
			}
			return nil
		},
		Entry: func(m *fsm.Machine, out *fsm.Outcome) error {
			if !isDecided && until.allows(m.Index(), m.Now()) {
				limit, isDecided = m.Index(), m.Index() == until.Index
			} else {
				isDecided = true
				topUps = append(topUps, slices.Repeat([]uint64{m.Index()}, countTopUps(out.Journal))...)
			}
			return nil
		},
		Problem: func(error) {},
	})
	restored.DiscardedTopUps = int64(len(topUps))
	if !isDecided {
		limit = math.MaxUint64
	}
	return limit, err
}

func countTopUps(lines []fsm.JournalLine) (n int) {
	for i := range lines {
		// A top-up also has a line for each further window of its policy.
		if lines[i].Kind == fsm.JournalTopUp && !strings.Contains(lines[i].Policy, policy.WindowSeparator) {
			n++
		}
	}
	return n
}
