package cli

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"log"
	"maps"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// runDoctor runs tkcoord doctor with JSON output.
func runDoctor(t *testing.T, args ...string) (d diagnosis, code int) {
	t.Helper()
	r := tkcoord(t, slices.Concat([]string{"doctor"}, args, []string{"--json", "--timeout", testTimeout.String()})...)
	if err := json.Unmarshal([]byte(r.stdout), &d); err != nil {
		t.Fatalf("%v: %+v", err, r)
	}
	return d, r.code
}

// has reports whether d has a finding that contains all of the texts.
func (d *diagnosis) has(severity, check string, texts ...string) bool {
	return slices.ContainsFunc(d.Findings, func(f finding) bool {
		missing := func(text string) bool { return !strings.Contains(f.Node+": "+f.Summary+" -> "+f.Advice, text) }
		return f.Severity == severity && f.Check == check && !slices.ContainsFunc(texts, missing)
	})
}

func (d *diagnosis) wants(t *testing.T, severity, check string, texts ...string) {
	t.Helper()
	var text strings.Builder
	if err := d.write(&text); err != nil || !d.has(severity, check, texts...) {
		t.Errorf("no finding %s %s %q in:\n%s", severity, check, texts, &text)
	}
	for line := range strings.Lines(text.String()) {
		if len(line) > terminalWidth+1 && len(strings.Fields(line)) > 1 {
			t.Errorf("the line is too long: %s", line)
		}
	}
}

// diagnose is like runDoctor, but repeats a run in which a handshake timed out, as it can on a busy
// machine.
func diagnose(t *testing.T, args []string) (d diagnosis, code int) {
	t.Helper()
	within(t, "doctor connects", func() bool {
		d, code = runDoctor(t, args...)
		return !slices.ContainsFunc(d.Findings, func(f finding) bool { return strings.Contains(f.Summary, "no answer in") })
	})
	return d, code
}

// wantFinding checks that tkcoord doctor has a finding at once, and returns the diagnosis.
func wantFinding(t *testing.T, args []string, severity, check string, texts ...string) (d diagnosis, code int) {
	t.Helper()
	d, code = diagnose(t, args)
	d.wants(t, severity, check, texts...)
	return d, code
}

// awaitFinding runs tkcoord doctor until a check has a finding of the given severity, and returns that
// diagnosis. The finding must have the texts from the start.
func awaitFinding(t *testing.T, args []string, severity, check string, texts ...string) (d diagnosis, code int) {
	t.Helper()
	within(t, fmt.Sprintf("doctor finds %s %s", severity, check), func() bool {
		d, code = diagnose(t, args)
		return d.has(severity, check)
	})
	d.wants(t, severity, check, texts...)
	return d, code
}

// testDoctorNamesExpiringCaller connects briefly with a certificate that is about to end, and then with its
// successor. Doctor and the metrics must name the caller in between.
func testDoctorNamesExpiringCaller(t *testing.T, c *children, operator []string) {
	connect := func(validity time.Duration) {
		files, err := ca.IssueClient(ca.Request{Dir: c.dir, Cluster: "e2e", Name: "backup", Role: access.Reader, Validity: validity})
		if err != nil {
			t.Fatal(err)
		}
		conn := dialTLS(t, c.nodes[0].at["grpc"], clientTLS(t, files))
		defer conn.Close()
		if _, err := tkcoordv1.NewAdminClient(conn).Status(t.Context(), &tkcoordv1.StatusRequest{}); err != nil {
			t.Fatal(err)
		}
	}
	connect(3 * time.Hour) // With the day by which it is backdated, that is less than a quarter of its lifetime.
	wantFinding(t, operator, severityWarn, checkCertificates, "reader backup: its certificate expires soon", "127.0.0.1")
	const series = `tkcoord_caller_certificate_expires_in_seconds{caller="backup",role="reader"}`
	if _, body := httpGet(t, c.nodes[0].at["http"], "/metrics"); !strings.Contains(body, series) {
		t.Errorf("the metrics lack %s:\n%s", series, body)
	}
	connect(validity)
	awaitFinding(t, operator, severityOK, checkCertificates) // The node must first notice that the old connection is closed.
}

func TestDoctorCluster(t *testing.T) {
	t.Parallel()
	c := startChildren(t, []string{"a", "b"}, onePolicy)
	addr := []string{"--addr", strings.Join(c.addresses(), ",")}
	as := func(ca, cert, key string) []string {
		return slices.Concat(addr, []string{"--tls-ca", ca, "--tls-cert", cert, "--tls-key", key})
	}
	operator := as(c.tls.CA, c.tls.Cert, c.tls.Key)

	d, _ := awaitFinding(t, operator, severityOK, checkNodes)
	d.wants(t, severityWarn, checkQuorum, "2 voters")
	d.wants(t, severityWarn, checkBackups, "no backup was ever made", "snapshot save")
	d.wants(t, severityOK, checkCertificates)
	d.wants(t, severityOK, checkAccess)
	if _, code := runDoctor(t, append(operator, "--strict")...); code != exitNo {
		t.Errorf("the exit code with --strict is %d", code)
	}
	save := []string{"snapshot", "save", filepath.Join(t.TempDir(), "backup"), "--timeout", testTimeout.String()}
	tkcoord(t, append(save, operator...)...).wants(t, exitDone, "")
	wantFinding(t, operator, severityOK, checkBackups)

	roleless, err := ca.IssueClient(ca.Request{Dir: c.dir, Cluster: "e2e", Name: "nobody", Validity: validity})
	if err != nil {
		t.Fatal(err)
	}
	testDoctorNamesExpiringCaller(t, c, operator)
	foreign := foreignCertificate(t)
	for _, tt := range []struct {
		text string
		args []string
	}{
		{"refuses the certificate", as(c.tls.CA, foreign.Cert, foreign.Key)}, // The later refusals must not hide this one.
		{"--tls-dir or --tls-ca for TLS", addr},
		{"not in --tls-ca", as(foreign.CA, c.tls.Cert, c.tls.Key)},
		{"tkcoord cert reader", as(c.tls.CA, roleless.Cert, roleless.Key)},
		{"no such file", as(c.tls.CA, "missing.pem", c.tls.Key)},
	} {
		if _, code := wantFinding(t, tt.args, severityFail, checkConnection, tt.text); code != exitFailed {
			t.Errorf("%s: the exit code is %d", tt.text, code)
		}
	}
	var refusals result
	within(t, "a node has recorded the foreign certificate", func() bool { // It does so after it has told the client.
		refusals = tkcoord(t, append([]string{"doctor", "refused", "--json"}, operator...)...)
		return strings.Contains(refusals.stdout, "unknown authority")
	})
	wantFinding(t, operator, severityWarn, checkRefused, "on --grpc", "unknown authority")
	var listed refusedReport
	refusals.wants(t, exitNo, "")
	refusals.json(t, &listed)
	if !slices.ContainsFunc(listed.Refused, func(x refusedCall) bool { return x.Listener == "grpc" }) {
		t.Errorf("doctor refused does not list the failed handshake:\n%s", refusals.stdout)
	}

	a, b := c.nodes[0], c.nodes[1]
	node := slices.Concat([]string{"node", "--node-id", "b"}, dropOverridden(b.args))
	for _, listener := range []string{"grpc", "raft", "gossip", "http"} {
		node = append(node, "--"+listener, b.at[listener])
	}
	d, _ = wantFinding(t, node, severityOK, checkPorts, "the node is running")
	d.wants(t, severityOK, checkData, "in use")

	b.kill()
	d, code := awaitFinding(t, operator, severityFail, checkQuorum, "b must run", "docs/operators/recovery.md")
	d.wants(t, severityFail, checkNodes, "b: it did not answer", "tkcoord doctor node")
	d.wants(t, severityOK, checkCertificates)
	if code != exitNo || a.gone() {
		t.Errorf("the exit code is %d", code)
	}
	testDoctorOnStoppedNode(t, node, filepath.Join(c.dir, "b"))
}

// Each file that a node reloads makes doctor fail while it is invalid.
func TestDoctorNamesInvalidFiles(t *testing.T) {
	t.Parallel()
	c := startChildren(t, []string{"a"}, onePolicy)
	n, files := c.nodes[0], make(map[string]string)
	for flag, text := range map[string]string{
		"callers": "[]", "gossip-key-file": "MDEyMzQ1Njc4OWFiY2RlZg==", "fleet-secret-file": "secret", "monitor-secret-file": "secret",
	} {
		files[flag] = fileOf(t, flag, text)
		n.args = append(n.args, "--"+flag, files[flag])
	}
	n.kill()
	n.start()
	c.waitReady(t)
	operator := []string{"--addr", n.at["grpc"], "--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key}
	wantFinding(t, operator, severityOK, checkFiles)
	for _, path := range files {
		if err := os.WriteFile(path, []byte("\x01"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	var d diagnosis
	var code int
	within(t, "the node has read --callers again", func() bool { // It reads the other files for each diagnosis.
		d, code = diagnose(t, operator)
		return d.has(severityFail, checkFiles, "--callers")
	})
	for flag := range files {
		d.wants(t, severityFail, checkFiles, "--"+flag+" is invalid")
	}
	if code != exitNo {
		t.Errorf("the exit code is %d", code)
	}
	if r := tkcoord(t, append([]string{"status"}, operator...)...); !contains(r.stdout, "--callers is invalid") {
		t.Errorf("status does not name the file:\n%s", r.stdout)
	}
}

func TestFilesForTheParentAreChecked(t *testing.T) {
	var o serveOptions
	o.parent.addresses = []string{"127.0.0.1:1"}
	o.parent.ca, o.parent.tokenFile = fileOf(t, "ca.pem", ""), fileOf(t, "token", "")
	var invalid []string
	for _, file := range o.listSecretFiles() {
		if file.Check() != nil {
			invalid = append(invalid, file.Flag)
		}
	}
	if want := []string{"parent-token-file", "parent-ca"}; !slices.Equal(invalid, want) {
		t.Errorf("the invalid files are %q, want %q", invalid, want)
	}
}

// testDoctorOnStoppedNode damages the data directory of a stopped node step by step.
func testDoctorOnStoppedNode(t *testing.T, node []string, dir string) {
	t.Helper()
	modified := func() map[string]time.Time {
		all := make(map[string]time.Time)
		_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
			info, err := os.Stat(path)
			all[path] = info.ModTime()
			return err
		})
		return all
	}
	before := modified()
	d, _ := runDoctor(t, node...)
	d.wants(t, severityOK, checkData, "intact")
	if !maps.Equal(before, modified()) {
		t.Error("the data directory has changed")
	}
	d, _ = runDoctor(t, slices.Concat([]string{"node", "--node-id", "a"}, node[3:])...)
	d.wants(t, severityFail, checkData, `belongs to node "b"`)
	d.wants(t, severityFail, checkCertificates, "this node needs one for a.e2e.tkcoord")
	if err := os.RemoveAll(filepath.Join(dir, "raft")); err != nil {
		t.Fatal(err)
	}
	d, _ = runDoctor(t, node...)
	d.wants(t, severityFail, checkData, dir)
}

// Doctor must blame a node's expired certificate, and neither --addr nor the network.
func TestDoctorNamesExpiredNodeCertificate(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := ca.Create(dir, validity); err != nil {
		t.Fatal(err)
	}
	node, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: "dev", Name: "a", Validity: -time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	client, err := ca.IssueClient(ca.Request{Dir: dir, Cluster: "dev", Name: "ops", Role: access.Operator, Validity: validity})
	if err != nil {
		t.Fatal(err)
	}
	expired, err := tls.LoadX509KeyPair(node.Cert, node.Key)
	if err != nil {
		t.Fatal(err)
	}
	peer := httptest.NewUnstartedServer(nil)
	peer.EnableHTTP2, peer.TLS = true, &tls.Config{Certificates: []tls.Certificate{expired}}
	peer.Config.ErrorLog = log.New(io.Discard, "", 0)
	peer.StartTLS()
	defer peer.Close()

	args := []string{"--addr", peer.Listener.Addr().String(), "--tls-ca", client.CA, "--tls-cert", client.Cert, "--tls-key", client.Key}
	d, _ := wantFinding(t, args, severityFail, checkCertificates, "has expired", "tkcoord cert node")
	if d.has(severityFail, checkConnection) {
		t.Errorf("doctor also blames the connection: %+v", d.Findings)
	}
}

func TestDoctorNodeSettings(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := ca.Create(dir, 10*24*time.Hour); err != nil {
		t.Fatal(err)
	}
	files, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: "prod", Name: "a", Validity: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(files.Key, 0o644); err != nil {
		t.Fatal(err)
	}
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	env := fileOf(t, "tkcoord.env", fmt.Sprintf(`# a comment
TKCOORD_NODE_ID="a"
TKCOORD_CLUSTER=prod
TKCOORD_ADVERTISE=a.example.com
TKCOORD_DATA=%s
TKCOORD_TLS_CERT=%s
TKCOORD_TLS_KEY=%s
TKCOORD_TLS_CA=%s
TKCOORD_GRPC=%s
TKCOORD_HTTP=%s
TKCOORD_GOSSIP=192.0.2.1:7702
TKCOORD_HEARTBEAT=1ms
TKCOORD_LOG_LEVL=debug
TKCOORD_DISK_RESERVE=1000TiB
TKCOORD_JOIN=%[5]s
TKCOORD_PARENT=%[7]s
`, filepath.Join(dir, "data"), files.Cert, files.Key, files.CA, ports.Must(t), taken.Addr(), refusing(t)))
	d, code := runDoctor(t, "node", "--env-file", env, "--raft", ports.Must(t))
	d.wants(t, severityFail, checkSettings, "--heartbeat")
	d.wants(t, severityFail, checkSettings, "did you mean TKCOORD_LOG_LEVEL")
	d.wants(t, severityFail, checkGossip, "needs a key")
	d.wants(t, severityWarn, checkGossip, "no address of --join")
	d.wants(t, severityFail, checkCertificates, "is about to expire", "tkcoord cert node a")
	d.wants(t, severityFail, checkCertificates, "does not name a.example.com")
	d.wants(t, severityFail, checkPorts, "--http "+taken.Addr().String())
	d.wants(t, severityFail, checkDisk, "the node needs")
	d.wants(t, severityFail, checkParents, "--parent")
	if runtime.GOOS != "windows" {
		d.wants(t, severityFail, checkCertificates, "chmod")
	}
	if _, err := os.Stat(filepath.Join(dir, "data")); code != exitNo || err == nil {
		t.Errorf("the exit code is %d, and the data directory has the error %v", code, err)
	}
}

func TestDoctorComparesNodes(t *testing.T) {
	now := time.Now()
	node := func(name string, offset time.Duration, keys ...string) *nodeFacts {
		return &nodeFacts{
			&tkcoordv1.StatusResponse{NodeId: name, Version: "v1", WallMs: now.UnixMilli()},
			&tkcoordv1.DiagnosticsResponse{
				GossipKeys: keys, DiskSizeBytes: 1 << 40, DiskAvailableBytes: 1 << 30, DiskNeededBytes: 1 << 25,
				Listeners: []*tkcoordv1.Listener{{Name: "grpc", Address: "192.0.2.1:7700"}},
			},
			offset, offset + time.Millisecond,
		}
	}
	examine := func(nodes ...*nodeFacts) *diagnosis {
		d, r := new(diagnosis), new(statusReport)
		r.ClusterVersion, r.Leader = 1, &jsonv1.Leader{NodeID: "a"}
		for _, n := range nodes {
			r.Members = append(r.Members, memberReport{
				Member: jsonv1.Member{NodeID: n.NodeId, GRPCAddress: "192.0.2.1:7700", Version: n.Version, LogVersion: 2},
				Node:   &jsonv1.NodeStatus{},
			})
		}
		d.examineFacts(nodes, r)
		d.examineVersions(r)
		return d
	}
	d := examine(node("a", 0, "old", "new"), node("b", 0, "new", "old"))
	d.wants(t, severityOK, checkGossip)
	d.wants(t, severityOK, checkClocks)
	d.wants(t, severityWarn, checkAccess, "a: callers are not authenticated")
	d.wants(t, severityWarn, checkVersions, "raise-version")

	a, b, c := node("a", 0, "old"), node("b", 0, "old"), node("c", time.Minute, "new", "old")
	a.LastBackupMs, b.DiskAvailableBytes, c.Version = now.Add(-72*time.Hour).UnixMilli(), 1<<26, "v2"
	a.Certificates = []*tkcoordv1.CertificateExpiry{
		{Certificate: "own", ExpiresMs: now.Add(-time.Hour).UnixMilli()},
		{Certificate: "authority", ExpiresMs: now.AddDate(0, 0, 20).UnixMilli(), WarnMs: now.AddDate(0, 0, -10).UnixMilli()},
	}
	a.ExpiringRules = []*tkcoordv1.ExpiringRule{{Domain: "llm", Entries: "user", Policy: "tokens", Expired: 30, Ended: 32}}
	d = examine(a, b, c)
	d.wants(t, severityWarn, checkEnvoy, `30 of the last 32 reservations of the rule "user" in the domain "llm"`, "tkcoord.reservation")
	d.wants(t, severityFail, checkGossip, "c has new and old")
	d.wants(t, severityWarn, checkClocks, "c: its wall clock is 1m0s ahead")
	d.wants(t, severityWarn, checkBackups, "3 days old")
	d.wants(t, severityWarn, checkDisk, "b: 64 MiB")
	d.wants(t, severityWarn, checkVersions, "v2 on c")
	d.wants(t, severityFail, checkCertificates, "a: its certificate expired")
	d.wants(t, severityWarn, checkCertificates, "the authority expires soon")

	examine(node("a", 0), node("b", 0, "key")).wants(t, severityFail, checkGossip, "a has none")
	examine(node("a", time.Hour)).wants(t, severityWarn, checkClocks, "ahead of this machine's")
}

// A caller that every node refuses does not hide an older, different problem.
func TestDoctorShowsDistinctRefusalsFirst(t *testing.T) {
	var refusals []refusedCall
	for i := range maxRefusalFindings {
		refusals = append(refusals, refusedCall{Node: fmt.Sprint("n", i), Listener: "grpc", Cause: "plaintext", Reason: "no TLS"})
	}
	var d diagnosis
	d.addRefusals(append(refusals, refusedCall{Node: "n0", Listener: "grpc", Cause: "expired", Reason: "it has expired"}))
	d.wants(t, severityWarn, checkRefused, "No TLS")
	d.wants(t, severityWarn, checkRefused, "It has expired")
	d.wants(t, severityWarn, checkRefused, "more callers were refused")
}

// Each problem that tkcoord status finds appears under its own check.
func TestDoctorSortsProblemsOfStatus(t *testing.T) {
	s := &tkcoordv1.StatusResponse{
		NodeId: "a", ClusterId: "id", Leader: &tkcoordv1.Leader{NodeId: "a"},
		Members: []*tkcoordv1.Member{{NodeId: "a", Leader: true, Healthy: true}},
		Conditions: health.Derive(&health.Facts{
			Node: "a", ClockLag: 5 * time.Second, ParentMismatch: "it has no --parent", Applicants: []string{"eu"},
			LowDisk: &tkcoordv1.DiskStatus{}, Holds: []*tkcoordv1.RecoveryHold{{Policy: "monthly"}}, HasSlowDisk: true,
		}),
	}
	var d diagnosis
	d.examineStatus(newStatusReport([]statusResult{{addr: "192.0.2.1:7700", res: s}}))
	d.wants(t, severityOK, checkNodes)
	d.wants(t, severityWarn, checkQuorum, "only one voter")
	d.wants(t, severityFail, checkParents, "a: it has no --parent")
	d.wants(t, severityWarn, checkParents, "tkcoord region add eu")
	d.wants(t, severityFail, checkHolds, "monthly", "tkcoord policy reopen")
	d.wants(t, severityFail, checkDisk, "a: it is short of disk space")
	d.wants(t, severityFail, checkDisk, "a: its disk is slow")
	d.wants(t, severityWarn, checkClocks, "5s behind")
}

func TestClockAccept(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, onePolicy)
	m := c.members[0]
	if err := c.kill(m); err != nil {
		t.Fatal(err)
	}
	var offset atomic.Int64
	m.cfg.Node.Clocks.Wall = func() clock.Millis { return clock.Millis(time.Now().UnixMilli() + offset.Load()) }
	if err := c.start(m); err != nil {
		t.Fatal(err)
	}
	within(t, "the node has a reference time", func() bool { return m.server.Node().Status().Reference != 0 })
	addr := []string{"--addr", m.addresses().GRPC}
	accept := slices.Concat([]string{"operator", "accept-clock", "--timeout", testTimeout.String()}, addr)
	tkcoord(t, accept...).wants(t, exitFailed, `tkcoord: operator accept-clock: there is nothing to accept.*\n`)

	offset.Store((240 * time.Hour).Milliseconds())
	awaitFinding(t, addr, severityFail, checkAlarms, "clock-jump", "tkcoord operator accept-clock")
	tkcoord(t, accept...).wants(t, exitFailed, `(?s).*10 days later.*add --yes\)\n`)
	tkcoord(t, append(accept, "--yes")...).wants(t, exitDone, "")
	wantFinding(t, addr, severityOK, checkAlarms)
	if r := tkcoord(t, append([]string{"audit"}, addr...)...); !strings.Contains(r.stdout, "accept-clock") {
		t.Errorf("the audit log is %+v", r)
	}
}
