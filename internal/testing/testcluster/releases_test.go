package testcluster

import (
	"archive/zip"
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/backup"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// releasesDir has a directory for each minor release, with the files that recordRelease has written in that release: a manifest, and
// the data directory (NAME.zip) and a backup (NAME.snap) of the root "test" and of its region "eu".
const (
	releasesDir  = "testdata/releases"
	manifestFile = "manifest.json"
	// continuousBackups has the root's directory of backups, whose snapshot precedes all of recordedKeys.
	continuousBackups = "backups.zip"
)

// A manifest describes the recorded data of a release.
type manifest struct {
	// StoppedAt is the virtual time at which the nodes were killed.
	StoppedAt time.Time `json:"stopped_at"`
	// Digests has the digest of the state in each file, as the release has computed it.
	Digests map[string]string `json:"digests"`
	// Reservation is the ID of Bob's open reservation.
	Reservation string `json:"reservation"`
}

// The recorded root has executed these requests, and must recognize their repetitions.
const (
	recordedPayment = `{"policy": "credits", "key": "ann", "amount": 500, "reference": "payment-1"}`
	recordedCheck   = `{"policy": "tokens", "key": "ann", "cost": 20}`
)

var recordedPeriodEnd = time.Date(2027, time.February, 15, 0, 0, 0, 0, time.UTC)

// recordedKeys has fields of the status of each POLICY/KEY at the root, after an upgrade and after a restore alike.
var recordedKeys = map[string]fields{
	"tokens/ann":   {"plan": "pro", "used": 1000, "drawn": 50, "previous.used": 60},
	"credits/ann":  {"topped_up": 500, "remaining": 450},
	"tokens/bob":   {"remaining": 60},
	"tokens/eve":   {"reason": "BLOCKED", "record.block_note": "fraud"},
	"billed/ann":   {"used": 7, "reset_at_ms": recordedPeriodEnd.UnixMilli()},
	"gcra/ann":     {"used": 7},
	"bucket/ann":   {"used": 7},
	"sliding/ann":  {"used": 7},
	"log/ann":      {"used": 7},
	"fair/ann":     {"used": 7},
	"crowded/ann":  {"used": 7},
	"crowded/bob":  {"remaining": 91},
	"gcra/partner": {"reason": "BLOCKED"},
}

// TestDataOfReleases checks the promise of docs/reference/stability.md that an upgrade loses no state. If it fails, the change needs
// a new log format; see fsm.Format. Never record the data of a published release again.
func TestDataOfReleases(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat(filepath.Join(releasesDir, presentRelease(t))); err != nil {
		t.Errorf("%v; see Releasing in CONTRIBUTING.md", err)
	}
	releases, err := os.ReadDir(releasesDir)
	check(t, err)
	for _, release := range releases {
		t.Run(release.Name(), func(t *testing.T) { checkRelease(t, filepath.Join(releasesDir, release.Name())) })
	}
}

// presentRelease returns the minor release to which the version of the client packages belongs, such as 0.1.0 for 0.1.2.
func presentRelease(t *testing.T) string {
	var pkg struct{ Version string }
	check(t, json.Unmarshal(readFile(t, "../../../clients/typescript/package.json"), &pkg))
	return strings.Join(strings.Split(pkg.Version, ".")[:2], ".") + ".0"
}

// checkRelease checks the recorded data in dir.
func checkRelease(t *testing.T, dir string) {
	var m manifest
	check(t, json.Unmarshal(readFile(t, filepath.Join(dir, manifestFile)), &m))
	for name, test := range map[string]func(*testing.T, string, manifest){
		"states": checkStates, "upgrade": checkUpgrade, "restore": checkRestore, "continuous backups": checkContinuousBackups,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				time.Sleep(time.Until(m.StoppedAt) + time.Second)
				test(t, dir, m)
			})
		})
	}
}

// checkStates checks that each file gives exactly the state that it gave in its release, and that no kind of record is left out.
func checkStates(t *testing.T, dir string, m manifest) {
	for _, extension := range []string{".snap", ".zip"} {
		counts := map[string]int{}
		for _, name := range []string{"test" + extension, "eu" + extension} {
			state := readState(t, filepath.Join(dir, name))
			if got := state.Freeze().Digest(); got != m.Digests[name] {
				t.Errorf("%s gives a state with the digest %s, want %s", name, got, m.Digests[name])
			}
			if state.ClusterVersion() == fsm.NewestFormat { // An older format may lack newer kinds.
				for kind, n := range state.CountRecords() {
					counts[kind] += n
				}
			}
		}
		for kind, n := range counts {
			if n == 0 {
				t.Errorf("the files *%s have no %s; recordRelease must create one", extension, kind)
			}
		}
	}
}

// checkUpgrade starts both clusters from their data directories, and continues the work that was in progress.
func checkUpgrade(t *testing.T, dir string, m manifest) {
	root := newRoot(t)
	eu := &Cluster{t: t, name: "eu", network: root.network, parent: root}
	for _, c := range []*Cluster{root, eu} {
		data := extractDirectory(t, filepath.Join(dir, c.name+".zip"))
		c.createNodes([]Option{WithServerConfig(func(cfg *server.Config) {
			cfg.Node.DataDir, cfg.Node.OpenDisk, cfg.Node.LogStore = data, store.OpenFiles, ""
		})})
		c.Nodes[0].Start()
	}
	time.Sleep(5 * time.Second)
	callAPIOnce(t, root, "/v1/check", recordedCheck, "request-1")
	checkRecordedKeys(t, root)
	checkKey(t, root, "logins/eve", fields{"reason": "BLOCKED"})
	checkKey(t, root, "lock/job", fields{"used": 1})
	checkKey(t, root, "held/ann", fields{"reason": "RECOVERING"})
	root.propose("reopen", fsm.Reopen{Policies: []string{"held"}})
	checkKey(t, root, "held/ann", fields{"used": 3, "remaining": 7})
	callAPI(t, root, "/v1/reservations/"+m.Reservation+"/settle", `{"cost": 15}`)
	checkKey(t, root, "tokens/bob", fields{"used": 15, "remaining": 85})
	checkKey(t, eu, "local/ann", fields{"used": 7})
	chargeKey(t, root, "roaming", "ann", 95) // The home must return the key with its usage.
	checkKey(t, root, "roaming/ann", fields{"used": 100})
	chargeKey(t, root, "tokens", "ann", 450)
	checkKey(t, root, "tokens/ann", fields{"allowed": false})
}

// checkRestore starts the root from its backup.
func checkRestore(t *testing.T, dir string, _ manifest) {
	root := newRoot(t)
	root.createNodes(nil)
	root.RestoreForService(readFile(t, filepath.Join(dir, "test.snap")))
	checkRecordedKeys(t, root)
	checkKey(t, root, "held/ann", fields{"used": 3, "remaining": 7})
}

// checkContinuousBackups applies the root's archived entries, which must give the state that they gave in their release.
func checkContinuousBackups(t *testing.T, dir string, m manifest) {
	state := restoreDirectory(t, extractDirectory(t, filepath.Join(dir, continuousBackups)))
	if got, want := state.Freeze().Digest(), m.Digests[continuousBackups]; got != want {
		t.Errorf("the backups give a state with the digest %s, want %s", got, want)
	}
	root := newRoot(t)
	root.createNodes(nil)
	root.restore(state, true)
	checkRecordedKeys(t, root)
}

func restoreDirectory(t *testing.T, dir string) *fsm.Machine {
	contents, err := backup.List(dir)
	check(t, err)
	restored, err := contents.Restore(t.Context(), backup.Until{})
	check(t, err)
	return restored.Machine
}

// checkRecordedKeys repeats the recorded payment, which must have no effect, and compares all of recordedKeys.
func checkRecordedKeys(t *testing.T, root *Cluster) {
	if res := callAPI(t, root, "/v1/keys/topup", recordedPayment); res["repeated"] != true {
		t.Errorf("the payment was not recognized: %v", res)
	}
	for name, want := range recordedKeys {
		checkKey(t, root, name, want)
	}
}

// fields is a JSON object. In an expectation, the name "a.b" stands for the field b of the field a.
type fields = map[string]any

// checkKey compares the status of the key with the name POLICY/KEY.
func checkKey(t *testing.T, c *Cluster, name string, want fields) {
	t.Helper()
	status := callAPI(t, c, "/v1/key?policy="+strings.Replace(name, "/", "&key=", 1), "")
	for path, value := range want {
		var got any = status
		for field := range strings.SplitSeq(path, ".") {
			object, _ := got.(fields)
			got = object[field]
		}
		if fmt.Sprint(got) != fmt.Sprint(value) {
			t.Errorf("%s: %s is %v, want %v in %v", name, path, got, value, status)
		}
	}
}

// chargeKey sends a check, which must be allowed.
func chargeKey(t *testing.T, c *Cluster, policy, key string, cost int) {
	t.Helper()
	if res := callAPI(t, c, "/v1/check", fmt.Sprintf(`{"policy": %q, "key": %q, "cost": %d}`, policy, key, cost)); res["allowed"] != true {
		t.Fatalf("%s/%s: a cost of %d is denied: %v", policy, key, cost, res)
	}
}

// callAPI sends a POST request to the HTTP API, or a GET request if body is empty. The request must succeed.
func callAPI(t *testing.T, c *Cluster, path, body string) fields {
	t.Helper()
	return callAPIOnce(t, c, path, body, "")
}

// callAPIOnce is like callAPI, but sends an idempotency key unless that key is empty.
func callAPIOnce(t *testing.T, c *Cluster, path, body, idempotencyKey string) (response fields) {
	t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(t.Context(), method, c.Nodes[0].APIURL()+path, strings.NewReader(body))
	check(t, err)
	if idempotencyKey != "" {
		req.Header.Set("Idempotency-Key", idempotencyKey)
	}
	res, err := c.HTTPClient().Do(req)
	check(t, err)
	defer res.Body.Close()
	decoder := json.NewDecoder(res.Body)
	decoder.UseNumber()
	if err := decoder.Decode(&response); err != nil || res.Header.Get("Content-Type") != "application/json" {
		t.Fatalf("%s %s: got %s, %v, %v", path, body, res.Status, response, err)
	}
	return response
}

// readState returns the state in a backup, or the state after the log of an archived data directory.
func readState(t *testing.T, path string) *fsm.Machine {
	if filepath.Ext(path) == ".snap" {
		_, state, err := transport.ReadBackup(bytes.NewReader(readFile(t, path)))
		check(t, err)
		return state
	}
	offline, err := transport.OpenOfflineStore(extractDirectory(t, path), 0, slog.New(slog.DiscardHandler))
	check(t, err)
	check(t, offline.Close())
	return offline.Machine
}

// extractDirectory returns a temporary directory with the contents of the ZIP file at path.
func extractDirectory(t *testing.T, path string) string {
	archive, err := zip.OpenReader(path)
	check(t, err)
	defer archive.Close()
	dir := t.TempDir()
	check(t, os.CopyFS(dir, archive))
	return dir
}

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	check(t, err)
	return data
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
