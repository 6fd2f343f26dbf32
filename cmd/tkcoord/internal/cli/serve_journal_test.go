package cli

import (
	"context"
	"encoding/json"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/tkcoord/tkcoord/server/journal"
)

const journaledPolicy = "policies: {reports: {limit: 10, period: month, journal: true}}\n"

func TestDoctorWantsAJournal(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, journaledPolicy)
	n.startReady()
	if _, code := awaitFinding(t, n.asOperator(), severityFail, checkJournal, "reports", "no journal"); code != exitNo {
		t.Errorf("doctor exits with %d", code)
	}
	n.signal(syscall.SIGTERM)
	n.wait()

	n.env = append(n.env, "TKCOORD_JOURNAL="+filepath.Join(n.data, "journal.jsonl"))
	n.startReady()
	if d, _ := runDoctor(t, n.asOperator()...); d.has(severityFail, checkJournal) {
		t.Errorf("with a journal, doctor finds %+v", d)
	}
}

// The standard output has only the journal, and each line once, although all three nodes derive it.
func TestDevWritesItsJournalToStdout(t *testing.T) {
	t.Parallel()
	policies := fileOf(t, "policies.yaml", journaledPolicy)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	stdout, stderr, ended := &output{}, &output{}, make(chan int, 1)
	go func() {
		ended <- run(ctx, []string{"dev", "--base-port=0", "--policies", policies, "--journal", "-"}, strings.NewReader(""), stdout, stderr)
	}()
	within(t, "the cluster is ready", func() bool { return strings.Contains(stderr.String(), "Ctrl-C stops it") })
	stop()
	if code := <-ended; code != exitDone {
		t.Errorf("dev exits with %d: %s", code, stderr)
	}
	var line journal.Line
	if err := json.Unmarshal([]byte(stdout.String()), &line); err != nil || line.Kind != "enable" {
		t.Errorf("the standard output is %q: %v", stdout, err)
	}
}
