package backup_test

import (
	"bytes"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/server/journal"
)

func TestRestoreEarlierMoments(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		var moments []moment
		for range 6 {
			b.topUp(40)
			moments = append(moments, b.presentMoment())
		}
		b.stopAll()
		for i, want := range moments {
			for _, until := range []backup.Until{{Index: want.index}, {Time: want.now}} {
				if got, later := b.wantRestored(until, want).DiscardedTopUps, int64(40*(len(moments)-1-i)); got != later {
					b.Errorf("a restore until %+v discards %d top-ups, want %d", until, got, later)
				}
			}
		}
		if _, err := b.restore(backup.Until{Time: 1}); !errors.Is(err, backup.ErrNoSnapshot) {
			b.Errorf("before the first snapshot: %v", err)
		}
	}, withSnapshots(10*time.Second, 24))
}

// The entry of a clock step has an earlier stamp than the time that it sets.
func TestRestoreStopsBeforeAClockStep(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(5)
		before := b.presentMoment()
		b.wallOffset.Store(72 * time.Hour.Milliseconds())
		time.Sleep(8 * time.Second)
		b.topUp(5)
		b.stopAll()
		restored, err := b.restore(backup.Until{Time: before.now + 60_000})
		b.check(err)
		if now := restored.Machine.Now(); now < before.now || now > before.now+60_000 || restored.DiscardedTopUps != 5 {
			b.Errorf("the clock is at %d and %d top-ups are discarded, want about %d and 5", now, restored.DiscardedTopUps, before.now)
		}
	})
}

func TestRestoreIgnoresATornTail(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(20)
		time.Sleep(time.Second)
		want := b.presentMoment()
		segment := slices.Max(b.files("*.entries"))
		intact, err := os.ReadFile(segment)
		b.check(err)
		b.topUp(1)
		b.stopAll()
		whole, err := os.ReadFile(segment)
		b.check(err)
		if len(whole) <= len(intact) {
			b.Fatal("the last top-up is not in the segment")
		}
		for length := len(intact); length < len(whole); length++ {
			for _, zeros := range []int{0, 4096} { // A power failure can leave zeros.
				if torn := append(slices.Clone(whole[:length]), make([]byte, zeros)...); !bytes.HasPrefix(torn, whole) {
					b.check(os.WriteFile(segment, torn, 0o600))
					b.wantRestored(backup.Until{}, want)
				}
			}
		}
	})
}

func TestRestoreRefusesMissingEntries(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(100)
		last := b.presentMoment()
		b.stopAll()
		b.damage(slices.Max(b.files("*.entries")))
		for _, until := range []backup.Until{{}, {Index: last.index - 1}, {Time: last.now - 1}} {
			_, err := b.restore(until)
			incomplete, ok := errors.AsType[*backup.IncompleteError](err)
			if !ok || incomplete.Index >= last.index-10 {
				b.Fatalf("a restore until %+v gives %v, want an error that names an entry before the damage", until, err)
			}
			restored, err := b.restore(backup.Until{Index: incomplete.Index})
			if err != nil || restored.Machine.Index() != incomplete.Index {
				b.Errorf("the entry %d, which the error names, cannot be restored: %v", incomplete.Index, err)
			}
		}
	})
}

// No crash leaves a segment without a frame, so such a segment shows that entries are missing.
func TestRestoreRefusesAnUnusableLastSegment(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(20)
		b.stopAll()
		segment := slices.Max(b.files("*.entries"))
		for _, spoil := range []func() error{
			func() error { return os.Truncate(segment, 10) },
			func() error { return errors.Join(os.Remove(segment), os.Mkdir(segment, 0o700)) },
		} {
			b.check(spoil())
			_, err := b.restore(backup.Until{})
			incomplete, ok := errors.AsType[*backup.IncompleteError](err)
			if !ok {
				b.Fatalf("got %v, want an error that names the last entry that can be restored", err)
			}
			_, err = b.restore(backup.Until{Index: incomplete.Index})
			b.check(err)
		}
	})
}

func TestRestoreUsesOtherFiles(t *testing.T) {
	runBackupTest(t, 3, func(b *backupTest) {
		b.topUp(250)
		b.stopAll()
		intact, err := b.restore(backup.Until{})
		b.check(err)
		want := moment{index: intact.Machine.Index(), digest: intact.Machine.Freeze().Digest()}
		b.damage(b.list().Snapshots[0].Path)
		for _, path := range b.files("*-n1.entries") {
			b.damage(path)
		}
		if restored := b.wantRestored(backup.Until{}, want); len(restored.Skipped) != 1 {
			b.Errorf("the restore has skipped %v, want the newest snapshot", restored.Skipped)
		}
	}, withSnapshots(10*time.Second, 24))
}

// Someone has put the segments of two histories into one directory.
func TestRestoreRefusesAnotherHistory(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		rollBack := b.copyDataDirectory()
		b.topUp(30)
		rollBack()
		b.check(os.Mkdir(b.dir, 0o700))
		b.topUp(100)
		b.stopAll()
		for _, path := range b.files("*.snap") {
			b.check(os.Remove(path))
		}
		b.check(os.Remove(b.files(".tkcoord-directory-id")[0]))
		b.check(os.CopyFS(b.dir, os.DirFS(b.dir+".unmounted")))
		if _, err := b.restore(backup.Until{}); err == nil || !strings.Contains(err.Error(), "another history") {
			b.Errorf("got %v, want an error about another history", err)
		}
	}, withLogInFiles)
}

// derive returns the lines and the gaps that the directory has between two IDs, which may be empty.
func (b *backupTest) derive(from, to string) (lines []string, gaps []journal.Gap) {
	b.Helper()
	d := journal.Derivation{Problem: func(err error) { b.Error(err) }}
	d.From, _ = journal.ParseID(from)
	d.To, _ = journal.ParseID(to)
	var text strings.Builder
	gaps, err := journal.Derive(b.Context(), b.list(), d, &text)
	b.check(err)
	for line := range strings.Lines(text.String()) {
		if !strings.Contains(line, `"kind":"gap"`) {
			lines = append(lines, strings.TrimSpace(line))
		}
	}
	return lines, gaps
}

func idOf(line string) string { return strings.Split(line, `"`)[3] }

func TestJournalIsDerived(t *testing.T) {
	runBackupTest(t, 1, func(b *backupTest) {
		b.topUp(120)
		b.cluster.Nodes[0].Restart(func(*server.Config) {})
		b.topUp(120)
		want := slices.DeleteFunc(b.cluster.Journal(), func(line string) bool { return !strings.Contains(line, `"kind":"topup"`) })
		b.stopAll()
		if got, gaps := b.derive("", ""); !slices.Equal(got, want) || len(gaps) > 0 || len(got) != 240 {
			b.Errorf("%d lines and the gaps %v were derived, want the %d lines of the node", len(got), gaps, len(want))
		}
		if got, gaps := b.derive(idOf(want[100]), idOf(want[200])); !slices.Equal(got, want[100:201]) || len(gaps) > 0 {
			b.Errorf("%d lines and the gaps %v were derived for a range of 101 lines", len(got), gaps)
		}

		segments := b.files("*.entries")
		b.damage(segments[len(segments)-2])
		got, gaps := b.derive(idOf(want[0]), idOf(want[239]))
		for _, line := range want {
			isInGap := slices.ContainsFunc(gaps, func(g journal.Gap) bool { return g.From <= idOf(line) && idOf(line) <= g.To })
			if slices.Contains(got, line) == isInGap {
				b.Errorf("the line %s is in both or neither of the derived lines and the gaps %v", line, gaps)
			}
		}
		if len(gaps) != 1 || !slices.Contains(got, want[239]) {
			b.Errorf("got the gaps %v, want one, and the lines after the next snapshot", gaps)
		}
	}, withSnapshots(7*time.Second, 24))
}
