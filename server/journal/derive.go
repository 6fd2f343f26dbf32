package journal

import (
	"cmp"
	"context"
	"errors"
	"io"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
)

// A Derivation selects the lines that Derive writes.
type Derivation struct {
	// From and To are the first and the last entry whose lines are wanted. A zero position means that the backups set that bound.
	From, To fsm.JournalPosition
	// Problem is called for each file that is damaged, and each entry that cannot be applied.
	Problem func(error)
}

// errDone ends a replay that has passed the last entry that is wanted.
var errDone = errors.New("all lines were derived")

// Derive writes the lines that a node's journal has for the entries in the backups of one cluster. Where the backups lack entries that d
// asks for, it writes a gap with the reason GapBackups. It returns those gaps.
func Derive(ctx context.Context, backups *backup.Contents, d Derivation, w io.Writer) (gaps []Gap, _ error) {
	x := &deriver{Derivation: d, encode: newEncoder(w).Encode, passed: d.From}
	x.passed.Index = max(1, d.From.Index) - 1
	from := backup.Point{Generation: x.passed.Generation, LogPosition: transport.LogPosition{Index: x.passed.Index}}
	err := backups.Replay(ctx, from, backup.Visitor{Snapshot: x.skipTo, Entry: x.writeEntry, Problem: d.Problem})
	if err != nil && !errors.Is(err, errDone) {
		return nil, err
	}
	if d.To != (fsm.JournalPosition{}) {
		err = x.skipToPosition(d.To)
		return x.gaps, err
	}
	newest := backups.Newest()
	err = x.skipToPosition(fsm.JournalPosition{ClusterID: x.passed.ClusterID, Generation: newest.Generation, Index: newest.Index})
	return x.gaps, err
}

// A deriver is the state of Derive.
type deriver struct {
	Derivation
	encode func(any) error
	// passed is the last entry whose lines were written, belong to a gap, or are not wanted. It is zero before the first snapshot
	// if From is.
	passed fsm.JournalPosition
	timeMs int64
	gaps   []Gap
}

// Compare orders two positions of one cluster.
func Compare(a, b fsm.JournalPosition) int {
	return cmp.Or(cmp.Compare(a.Generation, b.Generation), cmp.Compare(a.Index, b.Index))
}

func (x *deriver) isBeyondEnd(at fsm.JournalPosition) bool {
	return x.To != (fsm.JournalPosition{}) && Compare(at, x.To) > 0
}

// skipTo implements backup.Visitor.Snapshot.
func (x *deriver) skipTo(m *fsm.Machine) error {
	at := m.JournalPosition()
	x.timeMs = int64(m.Now())
	if x.passed == (fsm.JournalPosition{}) {
		x.passed = at
	}
	if x.isBeyondEnd(at) {
		return errDone
	}
	if at.Generation > x.passed.Generation && m.RecoveredFrom().Generation != 0 {
		if err := x.skipToPosition(m.RecoveredFrom()); err != nil {
			return err
		}
		if err := x.encode(recoveryLine(m)); err != nil {
			return err
		}
		x.passed = fsm.JournalPosition{ClusterID: at.ClusterID, Generation: at.Generation}
		if x.From == (fsm.JournalPosition{}) { // No generation can be derived before its first snapshot, and nobody has asked for that.
			_, err := x.writeGap(at)
			return err
		}
	}
	return x.skipToPosition(at)
}

// skipToPosition writes and keeps a gap for the entries up to a position that have not been passed.
func (x *deriver) skipToPosition(at fsm.JournalPosition) error {
	if Compare(at, x.passed) <= 0 {
		return nil
	}
	gap, err := x.writeGap(at)
	x.gaps = append(x.gaps, gap)
	return err
}

// writeGap writes the line for the entries after x.passed and up to a position.
func (x *deriver) writeGap(upTo fsm.JournalPosition) (Gap, error) {
	gap := Gap{From: firstIDAfter(x.passed), To: formatID(upTo, lastInEntry), Reason: GapBackups}
	x.passed = upTo
	return gap, x.encode(Line{
		ID: gap.To + "-" + string(gap.Reason), TimeMs: x.timeMs, Kind: KindGap, Reason: gap.Reason, From: gap.From, To: gap.To,
	})
}

// writeEntry implements backup.Visitor.Entry.
func (x *deriver) writeEntry(m *fsm.Machine, out *fsm.Outcome) error {
	at := m.JournalPosition()
	switch {
	case x.isBeyondEnd(at):
		x.passed = at // The indexes between two entries with commands have no lines.
		return errDone
	case Compare(at, x.passed) <= 0:
		return nil
	}
	x.passed, x.timeMs = at, int64(out.Now)
	for i := range out.Journal {
		if err := x.encode(convertLine(formatID(at, i), out.Now, &out.Journal[i])); err != nil {
			return err
		}
	}
	return nil
}
