package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/clock"
)

// A nodeWithBackups is a standalone node with a balance and a directory of backups.
type nodeWithBackups struct {
	*standaloneChild
	backups string
}

// startWithBackups starts a node with further flags, and waits for its first snapshot.
func startWithBackups(t *testing.T, args ...string) *nodeWithBackups {
	t.Helper()
	backups := filepath.Join(t.TempDir(), "backups")
	policies := dailyLimits("reports 10") + "  credits: { limit: 0, period: never }\n"
	n := &nodeWithBackups{newStandalone(t, policies, append(args, "--backup-dir", backups)...), backups}
	n.startReady()
	n.awaitOutput(0, "snapshot saved")
	return n
}

func (n *nodeWithBackups) topUp(amount int) {
	n.t.Helper()
	n.operate("key", "topup", "credits", "ann", fmt.Sprint(amount)).wants(n.t, exitDone, "")
}

func (n *nodeWithBackups) wantBalance(want int) {
	n.t.Helper()
	if r := n.operate("key", "get", "credits", "ann", "-o", "json"); !strings.Contains(r.stdout, fmt.Sprintf(`"remaining": %d,`, want)) {
		n.t.Errorf("got %+v, want a balance of %d", r, want)
	}
}

func (n *nodeWithBackups) stop() {
	n.t.Helper()
	n.signal(syscall.SIGTERM)
	if code := n.wait(); code != exitDone {
		n.t.Fatalf("the node has stopped with the exit code %d", code)
	}
}

// wantRefusal checks that the node does not start, and says the texts.
func (n *nodeWithBackups) wantRefusal(texts ...string) {
	n.t.Helper()
	n.run()
	if code := n.wait(); code == exitDone {
		n.t.Fatal("the node has started")
	}
	wantInOutput(n.t, n.out.String(), texts...)
}

func (n *nodeWithBackups) check(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

// restore replaces the data directory by a restored one, and returns what the command has printed.
func (n *nodeWithBackups) restore(args ...string) string {
	n.t.Helper()
	n.check(os.RemoveAll(n.data))
	r := tkcoord(n.t, append([]string{"snapshot", "restore", n.backups, "--data", n.data, "--yes"}, args...)...)
	r.wants(n.t, exitDone, "")
	return r.stdout
}

func TestLostDiskIsRestored(t *testing.T) {
	t.Parallel()
	n := startWithBackups(t)
	n.wantRemaining("reports", 9)
	n.topUp(500)
	within(t, "the top-up is archived", func() bool { return strings.Contains(tkcoord(t, "journal", n.backups).stdout, `"amount":500`) })
	awaitFinding(t, n.asOperator(), severityOK, checkBackups, "the newest is")
	n.kill()

	n.check(os.RemoveAll(n.data))
	n.wantRefusal("tkcoord snapshot restore " + n.backups)
	mistaken := &child{t: t, name: "node-1", args: []string{"--data", n.data}} // A start without --standalone creates an empty log.
	mistaken.start()
	mistaken.kill()
	n.wantRefusal("tkcoord snapshot restore " + n.backups)

	wantInOutput(t, n.restore(), "state of", "Open reservations", "Stored responses", "blockFor", "All policies serve at once",
		"Start node node-1 now, with --standalone")
	n.startReady()
	n.wantRemaining("reports", 8)
	n.wantBalance(500)
}

func TestRestoreUndoesAWrongChange(t *testing.T) {
	t.Parallel()
	n := startWithBackups(t)
	n.topUp(500)
	n.topUp(7)
	n.stop()
	lines := strings.Split(tkcoord(t, "journal", n.backups).stdout, "\n")
	index := strings.TrimLeft(strings.Split(lines[0], "-")[2], "0")

	restoreUntil := func(moment string, args ...string) result {
		return tkcoord(t, append([]string{"snapshot", "restore", n.backups, "--data", t.TempDir(), "--yes", "--until", moment}, args...)...)
	}
	restoreUntil(index).wants(t, exitUsage, `.*add --choose safety.*\n`)
	restoreUntil("").wants(t, exitUsage, `(?s).*--until: got an empty value.*`)
	wantInOutput(t, restoreUntil("0s", "--choose", "service").stdout, "discarded nothing")
	restoreUntil("yesterday").wants(t, exitUsage, `(?s).*--until: got "yesterday", want a time.*`)
	restoreUntil(fmt.Sprint(time.Now().UnixMilli())).wants(t, exitUsage, `(?s).*but the backups end at entry.*`)
	restoreUntil("24h").wants(t, exitFailed, `.*has no snapshot that can be used \(the oldest has entry.*\n`)

	wantInOutput(t, n.restore("--until", index, "--choose", "service"), "with at least 1 top-up format")
	n.startReady()
	n.wantBalance(500)
	n.awaitOutput(0, "snapshot saved")
	n.topUp(1)
	n.stop()
	tkcoord(t, "journal", n.backups).wants(t, exitDone, "")
	restoreUntil("1799429685").wants(t, exitFailed, `.*has no entry 1799429685.*\n`) // This is a Unix time in seconds.
	wantInOutput(t, restoreUntil(index, "--choose", "service").stdout, "with at least 1 top-up format")
	n.restore() // The discarded top-up is still in the directory, and must stay discarded.
	n.startReady()
	n.wantBalance(501)
}

func TestRecoveryDoubtsAClockThatIsWeeksAhead(t *testing.T) {
	const day = clock.Millis(24 * 3_600_000)
	for _, tt := range []struct {
		run       recoveryRun
		isRefused bool
	}{
		{recoveryRun{wall: 6 * day}, false}, {recoveryRun{wall: 40 * day}, true},
		{recoveryRun{wall: 40 * day, acceptsClock: true}, false}, {recoveryRun{wall: 40 * day, force: true, yes: true}, true},
	} {
		if err := tt.run.checkClock(); (err != nil) != tt.isRefused {
			t.Errorf("%+v: %v", tt.run, err)
		}
	}
}

func TestRolledBackVolumeIsRefused(t *testing.T) {
	t.Parallel()
	n := startWithBackups(t)
	n.topUp(1)
	n.stop()
	older := t.TempDir()
	n.check(os.CopyFS(older, os.DirFS(n.data)))
	rollBack := func() {
		n.check(os.RemoveAll(n.data))
		n.check(os.CopyFS(n.data, os.DirFS(older)))
	}
	wantRefusal := func(reason string) {
		t.Helper()
		n.wantRefusal("older history than the backups", reason, "tkcoord snapshot restore "+n.backups, "tkcoord operator recover")
	}
	n.startReady()
	n.topUp(20)
	n.stop()
	rollBack()
	wantRefusal("the node's log ends at")

	rollBack()
	args := n.args
	n.args = args[:len(args)-2] // Without its backups, the node overtakes them.
	n.startReady()
	for range 10 {
		n.topUp(300)
	}
	n.stop()
	n.args = args
	wantRefusal("is not the node's")

	tkcoord(t, "operator", "recover", "--data", n.data, "--replaces-generation", "1", "--choose", "service", "--yes").wants(t, exitDone, "")
	n.startReady()
	n.wantBalance(3001)
	n.awaitOutput(0, "snapshot saved")
	n.stop()
	rollBack()
	wantRefusal("those have generation")
}

func TestSaveRefusesADirectoryWithANewerHistory(t *testing.T) {
	t.Parallel()
	n := startWithBackups(t)
	n.stop()
	n.args = n.args[:len(n.args)-2]
	older, saved := t.TempDir(), t.TempDir()
	n.check(os.CopyFS(older, os.DirFS(n.data)))
	n.startReady()
	for range 10 {
		n.topUp(1)
	}
	n.operate("snapshot", "save", "--keep", "1", saved).wants(t, exitDone, "")
	n.stop()
	n.check(os.RemoveAll(n.data))
	n.check(os.CopyFS(n.data, os.DirFS(older)))
	n.startReady()
	n.operate("snapshot", "save", "--keep", "1", saved).wants(t, exitFailed, `.*older history .* nothing was saved or deleted .*\n`)
}

func TestOnlyTheFirstStartNeedsTheBackupDirectory(t *testing.T) {
	t.Parallel()
	n := startWithBackups(t)
	n.stop()
	n.check(os.RemoveAll(n.backups))
	n.check(os.WriteFile(n.backups, nil, 0o600)) // Not even root can write to this directory.
	n.startReady()
	n.wantRemaining("reports", 9)
	awaitFinding(t, n.asOperator(), severityFail, checkBackups, "its backups are not up to date")
	n.check(os.Remove(n.backups))
	n.check(os.Mkdir(n.backups, 0o700))
	awaitFinding(t, n.asOperator(), severityOK, checkBackups, "the newest is")
	n.stop()

	n.check(os.RemoveAll(n.data))
	n.args[len(n.args)-1] = filepath.Join(n.policies, "backups")
	n.wantRefusal("--backup-dir", "not a directory")
}

func TestGapIsFilledFromTheBackups(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "journal.jsonl")
	n := startWithBackups(t, "--journal", file)
	awaitLine := func(text string) {
		t.Helper()
		within(t, "the journal has "+text, func() bool {
			lines, _ := os.ReadFile(file)
			return strings.Contains(string(lines), text)
		})
	}
	n.topUp(1)
	awaitLine(`"amount":1,`)
	n.check(os.Rename(file, file+".1"))
	within(t, "the node creates a new file", func() bool { _, err := os.Stat(file); return err == nil })
	n.topUp(500)
	awaitLine(`"amount":500,`)
	n.operate("operator", "accept-gaps").wants(t, exitDone, "")
	lost, err := os.ReadFile(file)
	n.check(err)
	n.check(os.Truncate(file, 0))
	awaitFinding(t, n.asOperator(), severityFail, checkJournal, "(changed)")
	n.stop()
	n.startReady()

	status := n.operate("status", "-o", "json").stdout
	advice := regexp.MustCompile(`tkcoord (journal \S+ --from \S+ --to [^\s,]+)`).FindStringSubmatch(status)
	if advice == nil {
		t.Fatal("after a restart, the status does not say how to fill the gap")
	}
	if r := tkcoord(t, strings.Fields(advice[1])...); r.code != exitDone || r.stdout != string(lost) {
		t.Errorf("%s gives %+v, want %s", advice[0], r, lost)
	}
	wantInOutput(t, n.operate("operator", "accept-gaps", "--yes").stdout, "accepted at node node-1: lines from")
	wantInOutput(t, n.operate("operator", "accept-gaps").stdout, "no node reports a gap")
	wantInOutput(t, n.operate("audit").stdout, "accept-gaps")
}
