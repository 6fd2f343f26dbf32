package journal

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
)

// A disk is a stream that takes a limited number of bytes.
type disk struct {
	mu   sync.Mutex
	text bytes.Buffer
	room int
}

func (d *disk) Write(b []byte) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	n := min(len(b), d.room)
	d.room -= n
	d.text.Write(b[:n])
	if n < len(b) {
		return n, syscall.ENOSPC
	}
	return n, nil
}

// setRoom makes d take n more bytes, and waits for the next attempt to write.
func (d *disk) setRoom(n int) {
	d.mu.Lock()
	d.room = n
	d.mu.Unlock()
	time.Sleep(2 * retryInterval)
	synctest.Wait()
}

// enlarge ends the shortage.
func (d *disk) enlarge() { d.setRoom(1 << 30) }

func (d *disk) String() string {
	synctest.Wait()
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.text.String()
}

// A blockedPipe is a stream whose writes wait until it is closed.
type blockedPipe chan struct{}

func (p blockedPipe) Write([]byte) (int, error) {
	<-p
	return 0, syscall.EPIPE
}

// A slowPipe is a stream whose writes succeed once it is closed.
type slowPipe chan struct{}

func (p slowPipe) Write(b []byte) (int, error) {
	<-p
	return len(b), nil
}

func startWriter(t *testing.T, cfg Config, dataDir string) *Writer {
	t.Helper()
	w := New(cfg, "n1", OpenRecord(dataDir), slog.New(slog.DiscardHandler))
	if err := w.Start(fsm.JournalPosition{}, true); err != nil {
		t.Fatal(err)
	}
	return w
}

func position(index uint64) fsm.JournalPosition {
	return fsm.JournalPosition{ClusterID: "c", Generation: 1, Index: index}
}

// chargeBytes is what each entry of appendCharges takes in the queue.
var chargeBytes = sizeOf([]fsm.JournalLine{{Key: "ann"}})

// appendCharges appends one charge for each entry with an index in [from, to], and waits until w has done what it can.
func appendCharges(w *Writer, from, to uint64) {
	for i := from; i <= to; i++ {
		w.Append(position(i), 1000, []fsm.JournalLine{{
			JournalCause: fsm.JournalCause{Kind: fsm.JournalCharge}, Policy: "credits", HasKey: true, Key: "ann", Amount: -1,
			WindowTotals: fsm.WindowTotals{WindowEnd: escrow.NoEnd, Used: escrow.Credits(i)},
		}})
		synctest.Wait()
	}
}

// machineAt returns a state of the cluster "c" whose last entry has the given index.
func machineAt(t *testing.T, index uint64) *fsm.Machine {
	t.Helper()
	var b fsm.Batch
	b.Add(fsm.Bootstrap{ClusterID: "c", Settings: fsm.DefaultSettings()})
	m := fsm.New()
	if _, err := m.Apply(index, b.Finish(1000, 1), false); err != nil {
		t.Fatal(err)
	}
	return m
}

// wantLines compares a journal with a summary, which has the index of each charge and the range of each gap.
func wantLines(t *testing.T, text, want string) {
	t.Helper()
	indexOf := func(id string) string { return strings.TrimLeft(strings.Split(id, "-")[2], "0") }
	var got []string
	for line := range strings.Lines(text) {
		var l Line
		if err := json.Unmarshal([]byte(line), &l); err != nil || !strings.HasSuffix(line, "\n") {
			t.Fatalf("the line %q is torn: %v", line, err)
		}
		switch l.Kind {
		case KindGap:
			got = append(got, fmt.Sprintf("%s:%s-%s", l.Reason, indexOf(l.From), indexOf(l.To)))
		case KindRecovery:
			got = append(got, "recovery:"+indexOf(l.RestoredTo))
		default:
			got = append(got, indexOf(l.ID))
		}
	}
	if strings.Join(got, " ") != want {
		t.Errorf("the journal has %q, want %q", got, want)
	}
}

// indexes returns the summary for wantLines of the charges with an index in [from, to].
func indexes(from, to int) string {
	var all []string
	for i := from; i <= to; i++ {
		all = append(all, fmt.Sprint(i))
	}
	return strings.Join(all, " ")
}

// wantCheckpoint checks the index of the checkpoint in a data directory, which is 0 if there is none.
func wantCheckpoint(t *testing.T, dataDir string, want uint64) {
	t.Helper()
	synctest.Wait()
	if got := OpenRecord(dataDir).stored.Index; got != want {
		t.Errorf("the checkpoint is at entry %d, want %d", got, want)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestLineFormat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &disk{room: 1 << 20}
		w := startWriter(t, Config{Stream: d}, t.TempDir())
		defer w.Close()
		w.Append(position(9), 1000, []fsm.JournalLine{
			{JournalCause: fsm.JournalCause{Kind: fsm.JournalEnable}, Policy: "api"},
			{
				JournalCause: fsm.JournalCause{Kind: fsm.JournalTopUp, Caller: "shop", Reference: "<1>"}, Policy: "api", HasKey: true,
				Key: "a\n\"", Amount: 5, WindowTotals: fsm.WindowTotals{Window: 900, WindowEnd: 2000, ToppedUp: 5},
			},
		})
		appendCharges(w, 10, 10)
		want := []string{
			`{"id":"c-00000000000001-000000000000009-0000000","time_ms":1000,"kind":"enable","policy":"api"}`,
			`{"id":"c-00000000000001-000000000000009-0000001","time_ms":1000,"kind":"topup","policy":"api","key":"a\n\"",` +
				`"window":900,"window_end_ms":2000,"amount":5,"used":0,"topped_up":5,"caller":"shop","reference":"<1>"}`,
			`{"id":"c-00000000000001-000000000000010-0000000","time_ms":1000,"kind":"charge","policy":"credits","key":"ann",` +
				`"amount":-1,"used":10,"topped_up":0}`,
		}
		if got := d.String(); got != strings.Join(want, "\n")+"\n" || !slices.IsSorted(want) {
			t.Errorf("got\n%swant\n%s", got, strings.Join(want, "\n"))
		}
	})
}

func TestFullDiskLosesOnlyWhatOverflows(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &disk{room: 200} // The second line is cut off.
		w := startWriter(t, Config{Stream: d, QueueBytes: 3 * chargeBytes}, t.TempDir())
		defer w.Close()
		appendCharges(w, 1, 9)
		if s := w.Status(); s.Err == nil || s.Lines != 1 || s.Gaps[GapOverflow] != 1 {
			t.Errorf("with a full disk, the status is %+v", s)
		}
		d.enlarge()
		appendCharges(w, 10, 10)
		wantLines(t, d.String(), "1 2 3 4 overflow:5-9 10")
		if s := w.Status(); s.Err != nil || s.Lines != 6 || s.QueuedBytes != 0 {
			t.Errorf("afterwards, the status is %+v", s)
		}
	})
}

// A backlog of several chunks frees the queue chunk by chunk, and leaves it with exactly its original capacity.
func TestBacklogFreesTheQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const capacity, backlog = 2000, 2100
		d := new(disk)
		w := startWriter(t, Config{Stream: d, QueueBytes: capacity * chargeBytes}, t.TempDir())
		defer w.Close()
		var want []string
		for round := range 2 {
			before := round * backlog
			d.setRoom(0)
			appendCharges(w, uint64(before+1), uint64(before+backlog))
			if got := w.Status().QueuedBytes; got != capacity*chargeBytes {
				t.Fatalf("the full queue has %d bytes, want %d", got, capacity*chargeBytes)
			}

			d.setRoom(chunkBytes * 5 / 2)
			s := w.Status()
			unwritten := (round+1)*capacity + round - int(s.Lines) // Each earlier round has also written a gap.
			linesPerChunk := chunkBytes/strings.Index(d.String(), "\n") + 1
			if queued := s.QueuedBytes / chargeBytes; unwritten == 0 || queued < unwritten || queued > unwritten+linesPerChunk {
				t.Errorf("%d lines count as queued while %d are not written", queued, unwritten)
			}

			d.enlarge()
			want = append(want, indexes(before+1, before+capacity), fmt.Sprintf("overflow:%d-%d", before+capacity+1, before+backlog))
			wantLines(t, d.String(), strings.Join(want, " "))
			time.Sleep(2 * stallTimeout) // An idle Writer is not stalled.
			s = w.Status()
			if n := int64(round + 1); s.QueuedBytes != 0 || s.Err != nil || s.Lines != n*(capacity+1) || s.Gaps[GapOverflow] != n {
				t.Fatalf("after backlog %d, the status is %+v", n, s)
			}
		}
	})
}

// A small entry still fits into the queue after a large one was dropped, and then ends the gap.
func TestQueueCountsTheSizeOfEachEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := new(disk)
		w := startWriter(t, Config{Stream: d, QueueBytes: 3 * chargeBytes}, t.TempDir())
		defer w.Close()
		appendCharges(w, 1, 1)
		w.Append(position(2), 1000, make([]fsm.JournalLine, 1, 3))
		appendCharges(w, 3, 3)
		w.Append(position(4), 1000, []fsm.JournalLine{{Key: strings.Repeat("k", 100)}})
		appendCharges(w, 5, 6)
		w.Append(position(7), 1000, nil) // An entry without lines takes no place in the queue, so the gap continues.
		appendCharges(w, 8, 8)
		d.enlarge()
		wantLines(t, d.String(), "1 overflow:2-2 3 overflow:4-4 5 overflow:6-8")
	})
}

func TestCheckpointAfterManyLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		w := startWriter(t, Config{Stream: io.Discard}, dir)
		appendCharges(w, 1, 1)
		w.Checkpoint()
		wantCheckpoint(t, dir, 1)
		w.Append(position(2), 1000, make([]fsm.JournalLine, checkpointLines-1))
		wantCheckpoint(t, dir, 1)
		appendCharges(w, 3, 4)
		wantCheckpoint(t, dir, 3)
		w.Close()
		wantCheckpoint(t, dir, 4)
	})
}

func TestFailedSyncBecomesAGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := &disk{room: 1 << 20}, t.TempDir()
		w := startWriter(t, Config{Stream: d}, dir)
		defer w.Close()
		appendCharges(w, 1, 2)
		w.Checkpoint()
		synctest.Wait()
		appendCharges(w, 3, 4)
		w.out.syncErr = syscall.EIO
		w.Checkpoint()
		wantLines(t, d.String(), "1 2 3 4 sync:3-4")
		wantCheckpoint(t, dir, 2)
		w.Checkpoint()
		wantCheckpoint(t, dir, 4)
	})
}

// After Close, the file and the data directory may belong to another Writer. A write that returns late must be the last action.
func TestNothingFollowsALateWrite(t *testing.T) {
	for _, lastIndex := range []uint64{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			pipe, dir := make(slowPipe), t.TempDir()
			w := startWriter(t, Config{Stream: pipe}, dir)
			appendCharges(w, 1, lastIndex)
			w.Close()
			close(pipe)
			wantCheckpoint(t, dir, 0)
			if got := w.Status().Lines; got != 1 {
				t.Errorf("%d lines were written, want 1", got)
			}
		})
	}
}

func TestEachReasonOfAGapIsNamed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := new(disk)
		w := startWriter(t, Config{Stream: d, QueueBytes: 1}, t.TempDir())
		defer w.Close()
		appendCharges(w, 1, 3)
		w.SkipTo(machineAt(t, 7))
		appendCharges(w, 8, 9)
		d.enlarge()
		wantLines(t, d.String(), "1 overflow:2-9 snapshot:4-7")
		if gaps := w.Status().Gaps; gaps[GapOverflow] != 1 || gaps[GapSnapshot] != 1 {
			t.Errorf("the gaps are counted as %v", gaps)
		}
	})
}

func TestBlockedPipeBlocksNoCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pipe, dir := make(blockedPipe), t.TempDir()
		w := startWriter(t, Config{Stream: pipe, QueueBytes: 1000}, dir)
		appendCharges(w, 1, 100)
		w.Checkpoint()
		time.Sleep(2 * stallTimeout)
		if s := w.Status(); s.Err == nil || s.QueuedBytes > 1000 {
			t.Errorf("the status is %+v", s)
		}
		w.Close() // If Close waited for the pipe, synctest would report a deadlock.
		close(pipe)

		d := &disk{room: 1 << 20}
		w = startWriter(t, Config{Stream: d}, dir)
		defer w.Close()
		w.SkipTo(machineAt(t, 98))
		appendCharges(w, 99, 100)
		wantLines(t, d.String(), "snapshot:1-98 99 100")
	})
}

func TestRestart(t *testing.T) {
	for snapshot, want := range map[uint64]string{2: "4 5 6", 3: "4 5 6", 5: "snapshot:4-5 6"} {
		synctest.Test(t, func(t *testing.T) {
			d, dir := &disk{room: 1 << 20}, t.TempDir()
			w := startWriter(t, Config{Stream: d}, dir)
			appendCharges(w, 1, 3)
			w.Checkpoint()
			wantLines(t, d.String(), "1 2 3")
			d.room = 0
			appendCharges(w, 4, 6)
			w.Checkpoint()
			w.Close()

			d = &disk{room: 1 << 20}
			w = startWriter(t, Config{Stream: d}, dir)
			defer w.Close()
			w.SkipTo(machineAt(t, snapshot))
			appendCharges(w, snapshot+1, 6)
			wantLines(t, d.String(), want)
			if got := w.Status().Gaps[GapSnapshot]; got != int64(strings.Count(want, "snapshot")) {
				t.Errorf("%d gaps are counted for %q", got, want)
			}
		})
	}
}

// The checkpoint of a lost cluster must not suppress the lines of its successor.
func TestRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, dir := &disk{room: 1 << 20}, t.TempDir()
		w := startWriter(t, Config{Stream: d}, dir)
		appendCharges(w, 49, 50)
		w.Close()
		m := machineAt(t, 7)
		index, entry := m.RecoveryEntry(fsm.Recover{Generation: 2, To: 1000})
		if _, err := m.Apply(index, entry, false); err != nil {
			t.Fatal(err)
		}
		for range 2 {
			w = startWriter(t, Config{Stream: d}, dir)
			w.SkipTo(m)
			w.Append(fsm.JournalPosition{ClusterID: "c", Generation: 2, Index: 9}, 1000, make([]fsm.JournalLine, 1))
			w.Close()
		}
		wantLines(t, d.String(), "49 50 recovery:7 snapshot:51-8 9")
	})
}

func TestRotation(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("Windows does not rename an open file")
	}
	synctest.Test(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "journal")
		w := startWriter(t, Config{Path: path}, t.TempDir())
		defer w.Close()
		appendCharges(w, 1, 2)
		if err := os.Rename(path, path+".1"); err != nil {
			t.Fatal(err)
		}
		appendCharges(w, 3, 3)
		wantLines(t, readFile(t, path+".1"), "1 2")
		wantLines(t, readFile(t, path), "3")
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("other users may read the file: %v, %v", info, err)
		}
	})
}

func TestStartRemovesATornLine(t *testing.T) {
	const whole = `{"id":"c-1-7-0"}` + "\n"
	for before, kept := range map[string]string{
		whole: whole, whole + `{"id":"c-0`: whole, `{"i`: "", whole + "\x00\x00": whole, "notes": "notes\n",
	} {
		synctest.Test(t, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "journal")
			if err := os.WriteFile(path, []byte(before), 0o600); err != nil {
				t.Fatal(err)
			}
			w := startWriter(t, Config{Path: path}, t.TempDir())
			defer w.Close()
			appendCharges(w, 8, 8)
			added, ok := strings.CutPrefix(readFile(t, path), kept)
			if !ok {
				t.Errorf("%q has become %q", before, added)
			}
			wantLines(t, added, "8")
		})
	}
}

func TestStartRefusesAnUnusablePath(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, path := range []string{t.TempDir(), filepath.Join(t.TempDir(), "missing", "journal")} {
			w := New(Config{Path: path}, "n1", OpenRecord(t.TempDir()), slog.New(slog.DiscardHandler))
			if err := w.Start(fsm.JournalPosition{}, true); err == nil {
				t.Errorf("%s was accepted", path)
			}
			w.Close()
		}
	})
}
