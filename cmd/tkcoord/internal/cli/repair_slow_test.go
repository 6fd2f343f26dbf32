//go:build slow

package cli

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A repairTest has a standalone node, whose journal is in a directory of its own.
type repairTest struct {
	*standaloneChild
	journals, backup string
}

// call sends a request to the HTTP API, and returns the response. body is empty for a GET.
func (n *repairTest) call(path, body string) (response struct {
	ID          string
	Repeated    bool
	Used, Drawn int
	ToppedUp    int `json:"topped_up"`
},
) {
	n.t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	code, text := requestWithToken(n.t, nil, method, "http://"+n.api+"/v1/"+path, n.token("operator"), body)
	if err := json.Unmarshal([]byte(text), &response); err != nil || code >= http.StatusBadRequest {
		n.t.Fatalf("%s %s: %d %s", path, body, code, text)
	}
	return response
}

// change posts a request for a key. fields has the further fields of its body.
func (n *repairTest) change(path, policy, key, fields string) (id string, repeated bool) {
	n.t.Helper()
	res := n.call(path, fmt.Sprintf(`{"policy": %q, "key": "%s", %s}`, policy, key, fields))
	return res.ID, res.Repeated
}

func (n *repairTest) describeKeys() (text string) {
	n.t.Helper()
	for _, key := range []string{"refunded", "settled", "revoked", "plain", "nul%00"} {
		text += fmt.Sprintln(key, n.call("key?policy=credits&key="+key, ""), n.call("key?policy=tokens&key="+key, ""))
	}
	return text
}

// restore replaces the node's state by the backup, and rotates its journal to the given name.
func (n *repairTest) restore(rotated string) {
	n.t.Helper()
	n.signal(syscall.SIGTERM)
	n.wait()
	path := filepath.Join(n.journals, "journal")
	if err := os.Rename(path, filepath.Join(n.journals, rotated)); err != nil {
		n.t.Fatal(err)
	}
	if err := os.RemoveAll(n.data); err != nil {
		n.t.Fatal(err)
	}
	tkcoord(n.t, "snapshot", "restore", n.backup, "--data", n.data, "--choose", "safety", "--yes").wants(n.t, exitDone, "(?s).*")
	n.startReady()
	n.awaitLine("recovery")
}

// awaitLine waits until the node's current file has the text.
func (n *repairTest) awaitLine(text string) {
	n.t.Helper()
	within(n.t, "the journal has "+text, func() bool {
		lines, _ := os.ReadFile(filepath.Join(n.journals, "journal")) // The file may not exist yet.
		return strings.Contains(string(lines), text)
	})
}

func (n *repairTest) repair() (string, error) {
	cmd := exec.CommandContext(n.t.Context(), "python3", repairProgram, n.journals)
	cmd.Env = append(os.Environ(), "TKCOORD_URLS=http://"+n.api, "TKCOORD_TOKEN="+n.token("operator"))
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// wantProblem fails the test unless the repair program fails and its output contains the text.
func (n *repairTest) wantProblem(text string) {
	n.t.Helper()
	if out, err := n.repair(); err == nil || !strings.Contains(out, text) {
		n.t.Errorf("the repair said %s: %v\nwant the problem %q", out, err, text)
	}
}

// replaceLastLineByGap edits a file as if its node had dropped the last line. It returns the previous content.
func (n *repairTest) replaceLastLineByGap(name string) []byte {
	n.t.Helper()
	complete, err := os.ReadFile(filepath.Join(n.journals, name))
	if err != nil {
		n.t.Fatal(err)
	}
	lines := slices.Collect(bytes.Lines(complete))
	var last struct{ ID string }
	if err := json.Unmarshal(lines[len(lines)-1], &last); err != nil {
		n.t.Fatal(err)
	}
	const gap = `{"id": "%[1]s-n1-sync", "kind": "gap", "node": "n1", "reason": "sync", "from": %[1]q, "to": %[1]q}` + "\n"
	lines[len(lines)-1] = fmt.Appendf(nil, gap, last.ID)
	n.writeJournal(name, bytes.Join(lines, nil))
	return complete
}

func (n *repairTest) writeJournal(name string, content []byte) {
	n.t.Helper()
	if err := os.WriteFile(filepath.Join(n.journals, name), content, 0o600); err != nil {
		n.t.Fatal(err)
	}
}

func TestRepairFromTheJournal(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("python3"); err != nil {
		testenv.SkipMissing(t, "python3", err)
	}
	avoidMidnight()
	n := &repairTest{journals: t.TempDir(), backup: filepath.Join(t.TempDir(), "backup")}
	n.standaloneChild = newStandalone(t, `policies:
  credits: {limit: 0, period: never}
  tokens: {limit: 100, period: month, then: credits, journal: true}
  plain: {limit: 100, period: month, then: credits}
`, "--journal", filepath.Join(n.journals, "journal"))
	n.startReady()
	for _, key := range []string{"refunded", "settled", "revoked", "plain"} {
		n.change("keys/topup", "credits", key, `"amount": 1000, "reference": "pay-1"`)
	}
	n.change("check", "tokens", "refunded", `"cost": 400`)
	n.change("check", "plain", "plain", `"cost": 400`)
	id, _ := n.change("reservations", "tokens", "settled", `"cost": 600`)
	n.operate("snapshot", "save", n.backup).wants(t, exitDone, "(?s).*")

	const refund = `"amount": 150, "reference": "job-1"`
	n.change("keys/refund", "tokens", "refunded", refund)
	n.change("keys/refund", "plain", "plain", refund)
	n.call("reservations/"+id+"/settle", `{"cost": 50}`)
	n.change("keys/revoke", "credits", "revoked", `"reference": "pay-1"`)
	n.change("keys/topup", "credits", `nul\u0000`, `"amount": 70, "reference": "pay-1"`)
	n.operate("key", "topup", "credits", "plain", "9").wants(t, exitDone, "(?s).*") // An operator's top-up needs no reference.
	n.change("check", "tokens", `nul\u0000`, `"cost": 105`)
	want := n.describeKeys()
	wantRepaired := func() {
		t.Helper()
		for range 2 {
			if out, err := n.repair(); err != nil || n.describeKeys() != want {
				t.Fatalf("the repair said %s: %v\ngot\n%swant\n%s", out, err, n.describeKeys(), want)
			}
		}
	}
	n.restore("journal.1")
	wantRepaired()

	n.change("keys/topup", "credits", "plain", `"amount": 5, "reference": "pay-2"`) // The same backup is restored again.
	want = n.describeKeys()
	n.restore("journal.2")
	wantRepaired()

	lost := n.journals
	n.journals = t.TempDir()
	if err := os.Link(filepath.Join(lost, "journal"), filepath.Join(n.journals, "journal")); err != nil {
		t.Fatal(err)
	}
	n.wantProblem("no line of the lost nodes")
	n.journals = lost

	complete := n.replaceLastLineByGap("journal.1")
	n.wantProblem("n1 lacks the lines")
	n.writeJournal("another-node", complete)
	wantRepaired()

	n.operate("policy", "reopen", "--all", "--yes").wants(t, exitDone, "(?s).*")
	for policy, key := range map[string]string{"tokens": "refunded", "plain": "plain"} {
		if _, repeated := n.change("keys/refund", policy, key, refund); !repeated {
			t.Errorf("a refund under %s was given twice", policy)
		}
	}
	n.wantProblem("not on hold")

	n.change("check", "plain", "plain", `"cost": 10`)
	n.restore("journal.3")
	n.wantProblem("plain lacks journal: true")
}
