package journal

import (
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// wantOpenGaps compares the open gaps of a record with a summary, which has the reason and the range of indexes of each.
func wantOpenGaps(t *testing.T, r *Record, want string) {
	t.Helper()
	synctest.Wait()
	var got []string
	for _, g := range r.OpenGaps() {
		from, _ := ParseID(g.From)
		to, _ := ParseID(g.To)
		got = append(got, fmt.Sprintf("%s:%d-%d", g.Reason, from.Index, to.Index))
	}
	if strings.Join(got, " ") != want {
		t.Errorf("the open gaps are %q, want %q", got, want)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestGapStaysOpenUntilItIsAccepted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := &disk{}, t.TempDir()
		w := startWriter(t, Config{Stream: d, QueueBytes: 2 * chargeBytes}, dir)
		appendCharges(w, 1, 5)
		d.enlarge()
		wantOpenGaps(t, w.record, "overflow:3-5")
		wantOpenGaps(t, OpenRecord(dir), "overflow:3-5 stopped:6-0") // A crash would not forget the gap.
		w.Close()

		w = startWriter(t, Config{Stream: d}, dir)
		wantOpenGaps(t, w.record, "overflow:3-5")
		shorter := NewGap(firstIDAfter(position(2)), formatID(position(4), lastInEntry))
		if accepted, err := w.record.Accept([]Gap{shorter}); len(accepted) > 0 {
			t.Errorf("got %v and %v for a gap that has grown since it was listed", accepted, err)
		}
		if accepted, err := w.record.Accept(w.record.OpenGaps()); err != nil || len(accepted) != 1 {
			t.Errorf("got %v and %v, want one accepted gap", accepted, err)
		}
		wantOpenGaps(t, OpenRecord(dir), "stopped:6-0")
		w.SkipTo(machineAt(t, 9))
		wantOpenGaps(t, w.record, "snapshot:6-9")
		w.Close()
	})
}

func TestTimeBeforeTheFirstJournalIsNoOpenGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		wantOpenGaps(t, OpenRecord(dir), "")
		w := startWriter(t, Config{Stream: &disk{room: 1 << 20}}, dir)
		defer w.Close()
		w.SkipTo(machineAt(t, 9))
		wantOpenGaps(t, w.record, "")
		if missing := w.record.Missing(); len(missing) != 2 {
			t.Errorf("the node tells the others that it lacks %v, want the past and the future", missing)
		}
	})
}

// The node has never been able to write a line, and a snapshot covers the entries by the time of its restart.
func TestJournalThatNeverWorkedIsAnOpenGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := startWriter(t, Config{Stream: &disk{}}, dir)
		appendCharges(w, 1, 5)
		w.Close()
		w = startWriter(t, Config{Stream: &disk{room: 1 << 20}}, dir)
		defer w.Close()
		w.SkipTo(machineAt(t, 5))
		wantOpenGaps(t, w.record, "snapshot:1-5")
	})
}

func TestStoppedJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := startWriter(t, Config{Stream: &disk{room: 1 << 20}}, dir)
		appendCharges(w, 1, 3)
		w.Close()
		r := OpenRecord(dir)
		wantOpenGaps(t, r, "stopped:4-0")
		_, err := r.Accept(r.OpenGaps())
		check(t, err)
		wantOpenGaps(t, r, "")
		wantOpenGaps(t, OpenRecord(dir), "")
	})
}

func TestChangedFile(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("Windows neither renames nor deletes an open file")
	}
	withoutFirstLine := func(t *testing.T, path string) []byte {
		_, rest, _ := strings.Cut(readFile(t, path), "\n")
		return []byte(rest)
	}
	for name, tt := range map[string]struct {
		change func(t *testing.T, path string) error
		want   string
	}{
		"untouched": {func(*testing.T, string) error { return nil }, ""},
		"renamed":   {func(_ *testing.T, path string) error { return os.Rename(path, path+".2") }, ""},
		"renamed and created": {func(_ *testing.T, path string) error {
			return errors.Join(os.Rename(path, path+".2"), os.WriteFile(path, nil, 0o600))
		}, ""},
		"deleted":   {func(_ *testing.T, path string) error { return os.Remove(path) }, "changed:3-5"},
		"truncated": {func(_ *testing.T, path string) error { return os.Truncate(path, 0) }, "changed:3-5"},
		"edited":    {func(t *testing.T, path string) error { return os.WriteFile(path, withoutFirstLine(t, path), 0o600) }, "changed:3-5"},
		"extended": {func(t *testing.T, path string) error {
			return os.WriteFile(path, []byte(readFile(t, path)+"{}\n"), 0o600)
		}, "changed:3-5"},
		"overwritten in place": {func(_ *testing.T, path string) error { return overwrite(path, 0) }, "changed:3-5"},
		"touched":              {func(_ *testing.T, path string) error { return os.Chtimes(path, time.Now(), time.Now()) }, ""},
		"edited with a backup": {func(t *testing.T, path string) error {
			return errors.Join(os.Rename(path, path+".bak"), os.WriteFile(path, withoutFirstLine(t, path+".bak"), 0o600))
		}, "changed:3-5"},
		"replaced": {func(t *testing.T, path string) error {
			return errors.Join(os.WriteFile(path+".new", withoutFirstLine(t, path), 0o600), os.Rename(path+".new", path))
		}, "changed:3-5"},
	} {
		for _, isStopped := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", stopped: ", isStopped), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					cfg, dir := Config{Path: filepath.Join(t.TempDir(), "journal")}, t.TempDir()
					w := startWriter(t, cfg, dir)
					defer func() { w.Close() }()
					appendCharges(w, 1, 2)
					check(t, os.Rename(cfg.Path, cfg.Path+".1"))
					time.Sleep(2 * watchInterval)
					check(t, os.Remove(cfg.Path+".1")) // A rotated file may be compressed or shipped.
					appendCharges(w, 3, 5)
					if isStopped {
						w.Close()
					}
					check(t, tt.change(t, cfg.Path))
					if isStopped {
						w = startWriter(t, cfg, dir)
					}
					time.Sleep(2 * watchInterval)
					wantOpenGaps(t, w.record, tt.want)
					appendCharges(w, 6, 7)
					w.Close()
					w = startWriter(t, cfg, dir)
					wantOpenGaps(t, w.record, tt.want)
					if hasLine := strings.Contains(readFile(t, cfg.Path), `"reason":"changed"`); hasLine != (tt.want != "") {
						t.Errorf("the file has a line for the gap: %v", hasLine)
					}
				})
			})
		}
	}
}

// overwrite changes one byte of a file, and keeps its length.
func overwrite(path string, offset int64) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteAt([]byte{0}, offset)
	// The real clock may not have advanced since the file was written.
	return errors.Join(err, f.Close(), os.Chtimes(path, time.Now(), time.Now()))
}

// The file takes several steps of the scrub, keeps growing, and is changed far from its end, which a fileMark does not cover.
func TestOverwrittenLargeFile(t *testing.T) {
	const entries = 15_000
	for _, interruption := range []string{"none", "stop", "crash"} {
		t.Run(interruption, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg, dir := Config{Path: filepath.Join(t.TempDir(), "journal")}, t.TempDir()
				w := startWriter(t, cfg, dir)
				defer func() { w.Close() }()
				appendCharges(w, 1, entries)
				last := uint64(entries)
				grow := func() {
					for range 20 {
						last++
						appendCharges(w, last, last)
						time.Sleep(watchInterval)
					}
				}
				grow()
				wantOpenGaps(t, w.record, "")
				if interruption == "crash" {
					crashed := t.TempDir()
					check(t, os.CopyFS(crashed, os.DirFS(dir)))
					dir = crashed
				}
				if interruption != "none" {
					w.Close()
					w = startWriter(t, cfg, dir)
					grow()
					wantOpenGaps(t, w.record, "")
				}

				check(t, overwrite(cfg.Path, scrubBytes+1))
				grow()
				gaps := w.record.OpenGaps()
				if len(gaps) != 1 || gaps[0].Reason != GapChanged {
					t.Fatalf("the open gaps are %v, want one with the reason %s", gaps, GapChanged)
				}
				_, err := w.record.Accept(gaps)
				check(t, err)
				w.Close()
				w = startWriter(t, cfg, dir)
				grow()
				wantOpenGaps(t, w.record, "") // The change is reported only once.
			})
		})
	}
}

func TestCrashIsNoChangeOfTheFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg, dir, crashed := Config{Path: filepath.Join(t.TempDir(), "journal")}, t.TempDir(), t.TempDir()
		w := startWriter(t, cfg, dir)
		appendCharges(w, 1, 2)
		w.Close()
		w = startWriter(t, cfg, dir)
		appendCharges(w, 3, 4) // No checkpoint has these lines.
		check(t, os.CopyFS(crashed, os.DirFS(dir)))
		w.Close()
		w = startWriter(t, cfg, crashed)
		defer w.Close()
		wantOpenGaps(t, w.record, "")
	})
}

func TestStartRefusesAFileThatIsAheadOfTheLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := Config{Path: filepath.Join(t.TempDir(), "journal")}
		w := startWriter(t, cfg, t.TempDir())
		appendCharges(w, 1, 5)
		w.Close()
		check(t, os.Rename(cfg.Path, cfg.Path+"-20270131"))
		for logEnd, isRefused := range map[fsm.JournalPosition]bool{
			position(4): true, position(5): false, {}: false,
			{ClusterID: "c", Generation: 2, Index: 1}: false, {ClusterID: "other", Generation: 1, Index: 1}: false,
		} {
			w = New(cfg, "n1", OpenRecord(t.TempDir()), slog.New(slog.DiscardHandler))
			if err := w.Start(logEnd, true); errors.Is(err, ErrRolledBack) != isRefused {
				t.Errorf("with a log that ends at %+v: %v", logEnd, err)
			}
			w.Close()
		}
		w = New(cfg, "n1", OpenRecord(t.TempDir()), slog.New(slog.DiscardHandler))
		defer w.Close()
		check(t, w.Start(position(2), false))
		wantOpenGaps(t, w.record, "rollback:3-5")
	})
}

// The journal has lines up to the entry 5, and the cluster is recovered from a state with the given last entry.
func TestGapsOfRecoveries(t *testing.T) {
	for _, tt := range []struct {
		recoveredTo   uint64
		losesDataDisk bool
		want          string
	}{{5, false, ""}, {3, false, ""}, {8, false, "snapshot:6-8"}, {8, true, "snapshot:5-8"}, {3, true, ""}} {
		synctest.Test(t, func(t *testing.T) {
			cfg, dir := Config{Path: filepath.Join(t.TempDir(), "journal")}, t.TempDir()
			w := startWriter(t, cfg, dir)
			appendCharges(w, 1, 5)
			w.Close()
			if tt.losesDataDisk {
				dir = t.TempDir()
			}
			m := machineAt(t, tt.recoveredTo)
			index, entry := m.RecoveryEntry(fsm.Recover{Generation: 2, To: 1000})
			_, err := m.Apply(index, entry, false)
			check(t, err)
			w = New(cfg, "n1", OpenRecord(dir), slog.New(slog.DiscardHandler))
			defer w.Close()
			w.SkipTo(m)
			check(t, w.Start(m.JournalPosition(), true))
			wantOpenGaps(t, w.record, tt.want)
		})
	}
}

func TestCoverageByOtherNodes(t *testing.T) {
	gap := NewGap("3", "6")
	for name, tt := range map[string]struct {
		peers [][]Gap
		want  bool
	}{
		"no peer":                    {nil, false},
		"a peer has all":             {[][]Gap{{NewGap("1", "2"), NewGap("7", "")}}, true},
		"a peer has not got as far":  {[][]Gap{{NewGap("6", "")}}, false},
		"a peer lacks the start":     {[][]Gap{{NewGap("1", "3"), NewGap("9", "")}}, false},
		"a peer lacks the middle":    {[][]Gap{{NewGap("4", "4"), NewGap("9", "")}}, false},
		"two peers have a half each": {[][]Gap{{NewGap("5", "")}, {NewGap("1", "4"), NewGap("9", "")}}, true},
		"two peers lack one line":    {[][]Gap{{NewGap("4", "")}, {NewGap("1", "4"), NewGap("9", "")}}, false},
	} {
		if got := gap.isCoveredBy(tt.peers); got != tt.want {
			t.Errorf("%s: got %v, want %v", name, got, tt.want)
		}
	}
}

func TestManyGapsStayBoundedAndOpen(t *testing.T) {
	r := OpenRecord(t.TempDir())
	r.add(Gap{From: "000", To: "000", Reason: GapSync})
	for i := 1; i < 3*maxGaps; i++ {
		id := fmt.Sprintf("%03d", i)
		r.add(Gap{From: id, To: id, Reason: GapSnapshot, IsSettled: true})
	}
	if open := r.OpenGaps(); len(r.stored.Gaps) != maxGaps || len(open) != 1 || open[0].From != "000" {
		t.Errorf("%d gaps are kept, and %v are open", len(r.stored.Gaps), open)
	}
}
