package cli

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

// A standaloneChild is a `tkcoord serve --standalone` in a process of its own.
type standaloneChild struct {
	*child
	data, policies, api string
}

// dailyLimits returns a policy file with a policy for each argument, which has the form "NAME LIMIT". The windows slide, so none ends
// during a test.
func dailyLimits(policies ...string) string {
	text := "version: 2\npolicies:\n"
	for _, p := range policies {
		name, limit, _ := strings.Cut(p, " ")
		text += fmt.Sprintf("  %s: { strategy: slidingWindowLog, limit: %s, period: 24h }\n", name, limit)
	}
	return text
}

// newStandalone returns a node with a policy file and further flags, which has not been started.
func newStandalone(t *testing.T, policies string, args ...string) *standaloneChild {
	t.Helper()
	if testing.Short() {
		t.Skip("starts a process")
	}
	n := &standaloneChild{data: filepath.Join(t.TempDir(), "data"), policies: fileOf(t, "policies.yaml", policies), api: ports.Must(t)}
	n.child = &child{t: t, args: append([]string{"--standalone=true", "--data", n.data, "--policies", n.policies, "--api", n.api}, args...)}
	t.Cleanup(func() {
		if n.cmd != nil {
			n.kill()
		}
		if t.Failed() {
			t.Logf("the node said:\n%s", n.out)
		}
	})
	return n
}

func (n *standaloneChild) startReady() {
	n.t.Helper()
	n.start()
	n.awaitOutput(0, `\nready node=`)
}

// awaitOutput waits until the node's output after its first offset bytes matches a regular
// expression, and returns that output.
func (c *child) awaitOutput(offset int, pattern string) (said string) {
	c.t.Helper()
	expected := regexp.MustCompile(pattern)
	within(c.t, "the node prints "+pattern, func() bool {
		hasEnded := c.gone()
		said = c.out.String()[offset:]
		return hasEnded || expected.MatchString(said)
	})
	if !expected.MatchString(said) {
		c.t.Fatalf("the node ended with %v before it printed %s", c.state, pattern)
	}
	return said
}

func (n *standaloneChild) writePolicies(text string) {
	n.t.Helper()
	if err := os.WriteFile(n.policies, []byte(text), 0o600); err != nil {
		n.t.Fatal(err)
	}
}

// reload replaces the policy file, sends SIGHUP, waits until the node has logged the outcome, and
// checks that it has logged the texts.
func (n *standaloneChild) reload(policies string, texts ...string) {
	n.t.Helper()
	n.writePolicies(policies)
	offset := len(n.out.String())
	n.signal(syscall.SIGHUP)
	wantInOutput(n.t, n.awaitOutput(offset, `occasion="on SIGHUP".*\n`), texts...)
}

// edit is like reload, but sends no signal.
func (n *standaloneChild) edit(policies string, texts ...string) {
	n.t.Helper()
	offset := len(n.out.String())
	n.writePolicies(policies)
	wantInOutput(n.t, n.awaitOutput(offset, `occasion="after an edit".*\n`), texts...)
}

// token returns the generated token of a caller.
func (n *standaloneChild) token(caller string) string {
	n.t.Helper()
	text, err := os.ReadFile(filepath.Join(n.data, caller+".token"))
	if err != nil {
		n.t.Fatal(err)
	}
	return strings.TrimSpace(string(text))
}

// asOperator returns the flags with which the CLI reaches the node with the operator's generated token.
func (n *standaloneChild) asOperator() []string {
	return []string{"--addr", n.at["grpc"], "--token-file", filepath.Join(n.data, "operator.token"), "--timeout", testTimeout.String()}
}

func (n *standaloneChild) operate(args ...string) result {
	n.t.Helper()
	return tkcoord(n.t, append(args, n.asOperator()...)...)
}

// requestWithToken sends one request, with a bearer token unless that is empty, and returns the status and the body of the response.
func requestWithToken(t testing.TB, config *tls.Config, method, url, token, body string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	client := &http.Client{Timeout: testTimeout, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: config}}
	res, err := client.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(res.Body) // A part of the body is enough for a failed comparison.
	return res.StatusCode, string(text)
}

func (n *standaloneChild) check(token, policy string) (int, string) {
	n.t.Helper()
	return requestWithToken(n.t, nil, http.MethodPost, "http://"+n.api+"/v1/check", token, `{"key": "ann", "policy": "`+policy+`"}`)
}

// wantRemaining charges one unit as the application, and compares what remains.
func (n *standaloneChild) wantRemaining(policy string, want int) {
	n.t.Helper()
	if _, body := n.check(n.token("app"), policy); !strings.Contains(body, fmt.Sprintf(`"remaining":%d,`, want)) {
		n.t.Fatalf("check of %s: got %s, want %d remaining", policy, body, want)
	}
}

func TestStandaloneKeepsCountsAndTokens(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	n.startReady()
	n.wantRemaining("reports", 9)
	app := n.token("app")
	for _, caller := range []string{"app", "edge", "operator"} {
		path := filepath.Join(n.data, caller+".token")
		if said := n.out.String(); !strings.Contains(said, path) || strings.Contains(said, n.token(caller)) {
			t.Errorf("the node must print the path %s, and not the token", path)
		}
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("%s: got %v and %v, want a file that only its owner reads", path, info, err)
		}
	}

	// The first request after a restart already meets the policies of the edited file.
	n.kill()
	n.writePolicies(dailyLimits("reports 20", "exports 5"))
	n.start()
	n.wantRemaining("exports", 4)
	n.wantRemaining("reports", 18)
	if n.token("app") != app || app == n.token("operator") {
		t.Error("the tokens must differ from each other, and stay the same across a restart")
	}

	d, _ := runDoctor(t, n.asOperator()...)
	d.wants(t, severityOK, checkSites, "the site of its only voter", "grow it to three nodes at three sites")
	for _, f := range d.Findings {
		isAboutMachine := f.Check == checkDisk || f.Check == checkClocks
		if f.Severity != severityOK && f.Check != checkBackups && !isAboutMachine {
			t.Errorf("doctor objects to a default node: %+v", f)
		}
	}
	d.wants(t, severityWarn, checkBackups, "--backup-dir")
	d, _ = runDoctor(t, "node", "--standalone", "--data", n.data, "--grpc", n.at["grpc"], "--http", n.at["http"], "--api", n.api)
	d.wants(t, severityOK, checkPorts, "the node is running")

	res, err := tkcoordv1.NewAccessClient(dialPlain(t, n.at["grpc"])).Diagnostics(t.Context(), &tkcoordv1.DiagnosticsRequest{},
		grpc.PerRPCCredentials(secretfile.FixedToken(n.token("operator"))))
	if err != nil || len(res.Listeners) != 3 {
		t.Errorf("got the listeners %v and %v, want those for gRPC, the API and HTTP", res.GetListeners(), err)
	}
	if sockets := countBoundSockets(t, n.cmd.Process.Pid); sockets != 3 && sockets >= 0 {
		t.Errorf("the process listens on %d sockets, want 3", sockets)
	}
}

// countBoundSockets returns the number of a process's listening TCP sockets and UDP sockets, or -1 on a system without /proc.
func countBoundSockets(t *testing.T, pid int) (count int) {
	t.Helper()
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid)) // The pattern is valid.
	if len(descriptors) == 0 {
		return -1
	}
	isOwn := make(map[string]bool)
	for _, path := range descriptors {
		target, _ := os.Readlink(path) // A connection may have been closed.
		isOwn[target] = true
	}
	for _, protocol := range []string{"tcp", "tcp6", "udp", "udp6"} {
		table, _ := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", pid, protocol)) // IPv6 may be off.
		for line := range strings.Lines(string(table)) {
			const stateColumn, inodeColumn, listening = 3, 9, "0A"
			fields := strings.Fields(line)
			if socket := "socket:[" + fields[inodeColumn] + "]"; isOwn[socket] && (protocol[0] == 'u' || fields[stateColumn] == listening) {
				delete(isOwn, socket) // The table may change between reads, and repeat a line.
				count++
			}
		}
	}
	return count
}

func TestStandalonePolicyFile(t *testing.T) {
	t.Parallel()
	const inForce, refused = "the policy file is in force", "the policy file is refused"
	n := newStandalone(t, dailyLimits("reports 10", "unused 1"))
	n.startReady()
	n.wantRemaining("reports", 9)
	n.reload(dailyLimits("reports 20", "exports 5"), inForce)
	n.wantRemaining("reports", 18)
	if code, _ := n.check(n.token("app"), "unused"); code != http.StatusNotFound {
		t.Errorf("a policy that has left the file: got %d", code)
	}

	for _, args := range [][]string{
		{"policy", "delete", "exports", "--yes"},
		{"policy", "apply", "-f", fileOf(t, "other.yaml", dailyLimits("reports 99"))},
		{"policy", "apply", "-f", fileOf(t, "other.yaml", dailyLimits("more 1"))},
		{"policy", "rollback", "1", "--yes"},
	} {
		if r := n.operate(args...); r.code != exitFailed || !strings.Contains(r.stderr, "takes its policies from a file, "+n.policies) {
			t.Errorf("%s bypasses the file: %+v", args, r)
		}
	}
	code, body := requestWithToken(t, nil, http.MethodDelete, "http://"+n.api+"/v1/policies?name=exports", n.token("operator"), "")
	if code != http.StatusConflict || !strings.Contains(body, `"POLICY_FILE"`) {
		t.Errorf("a deletion over HTTP: got %d %s", code, body)
	}

	// The node keeps its policies through each refusal, on SIGHUP and at a start.
	remaining := 18
	for _, c := range []struct{ file, reason string }{
		{strings.Replace(dailyLimits("reports 30"), "limit", "limt", 1), "limt"},
		{"version: 2\npolicies: {}\n", n.policies},
		{dailyLimits("exports 5"), "--forget-usage reports"},
	} {
		n.reload(c.file, refused, c.reason)
		n.wantRemaining("reports", remaining-1)
		n.kill()
		n.startReady()
		wantInOutput(t, n.out.String(), refused, c.reason)
		n.wantRemaining("reports", remaining-2)
		remaining -= 2
		d, _ := runDoctor(t, n.asOperator()...)
		d.wants(t, severityFail, checkFiles, "keeps its earlier policies", c.reason)
	}

	// The command that the node has logged accepts the loss.
	_, command, _ := strings.Cut(n.out.String(), `advice="run tkcoord `)
	command, _, _ = strings.Cut(command, " to accept the loss")
	if r := tkcoord(t, append(strings.Fields(command), "--addr", n.at["grpc"], "--timeout", testTimeout.String())...); r.code != exitDone {
		t.Fatalf("tkcoord %s: %+v", command, r)
	}
	if code, _ := n.check(n.token("app"), "reports"); code != http.StatusNotFound {
		t.Errorf("the deleted policy: got %d", code)
	}
	d, _ := runDoctor(t, n.asOperator()...)
	d.wants(t, severityOK, checkFiles)
}

func TestStandaloneFollowsItsPolicyFile(t *testing.T) {
	t.Parallel()
	const inForce, refused = "the policy file is in force", "the policy file is refused"
	n := newStandalone(t, dailyLimits("reports 10"))
	n.startReady()
	n.wantRemaining("reports", 9)
	n.edit(dailyLimits("reports 20"), inForce)
	n.wantRemaining("reports", 18)
	n.edit(dailyLimits("exports 5"), refused, "--forget-usage reports")
	n.wantRemaining("reports", 17)
	n.edit(dailyLimits("reports 20"), inForce, "changed=false")
	d, _ := runDoctor(t, n.asOperator()...)
	d.wants(t, severityOK, checkFiles)
}

// A node that has never had policies does not start with an invalid file, even if it has been bootstrapped.
func TestStandaloneWithoutEarlierPolicies(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, "policies: [")
	withFile := n.args
	n.args = append(slices.Clone(withFile), "--policies", "")
	n.startReady()
	n.kill()
	n.args = withFile
	n.run()
	if code := n.wait(); code != exitFailed || !strings.Contains(n.out.String(), n.policies) {
		t.Errorf("the node ended with %d, want a failure that names its file", code)
	}
}

func TestStandaloneRefusesClusterMember(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	c := startChildren(t, []string{"a", "b"}, onePerHour)
	for _, member := range c.nodes {
		member.kill()
	}
	n.args = append(n.args, "--data", filepath.Join(c.dir, "a"), "--cluster", "e2e")
	n.run()
	if code := n.wait(); code == exitDone || !strings.Contains(n.out.String(), "its cluster has other members: b") {
		t.Errorf("the node ended with %d, want a refusal", code)
	}
	d, _ := runDoctor(t, "node", "--standalone", "--data", filepath.Join(c.dir, "a"),
		"--grpc", ports.Must(t), "--http", ports.Must(t), "--api", n.api)
	d.wants(t, severityFail, checkData, "its cluster has other members: b")
	for _, member := range c.nodes {
		member.start()
	}
	c.waitReady(t)
}

func TestRegionCannotRunStandalone(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	o := devOptions{nodes: 1, services: defaultServiceOptions(), regions: devRegionOptions{names: []string{"eu"}}}
	dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
	c, err := openDevCluster(t.Context(), &o, dir, nil, log)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(c.waitReady(t.Context(), testTimeout), c.openRegions(t.Context(), &o, dir, log), c.close()); err != nil {
		t.Fatal(err)
	}
	n.args = append(n.args, "--data", nodeDir(filepath.Join(dir, "regions", "eu"), "eu-1"), "--cluster", "eu")
	n.run()
	if code := n.wait(); code == exitDone || !strings.Contains(n.out.String(), "its cluster is a region") {
		t.Errorf("the node ended with %d, want a refusal", code)
	}
}

func TestStandaloneSettings(t *testing.T) {
	const token = "the-token-of-the-app"
	valid := fileOf(t, "valid.yaml", dailyLimits("reports 10"))
	for _, c := range []struct{ args, env, want string }{
		{"--standalone --api :7705 --grpc :7700 --http :7703 --envoy :7704", "", ""},
		{"--config " + fileOf(t, "node.yaml", "standalone: true\npolicies: "+valid+"\n"), "", ""},
		{"--config " + valid, "", "tkcoord serve --standalone --policies"},
		{"--policies " + valid, "", "--policies: it needs --standalone"},
		{"--standalone --policies " + fileOf(t, "typo.yaml", "version: 2\npolicies:\n  a: { limt: 1 }\n"), "", "typo.yaml:3"},
		{"--standalone --policies missing.yaml", "", "missing.yaml"},
		{"--standalone --policies -", "", "read again"},
		{"--standalone --policies " + os.DevNull, "", "read again"},
		{"--standalone --join 127.0.0.1:7702", "", "--join: a standalone node has no peers"},
		{"--standalone", "TKCOORD_RAFT=127.0.0.1:7701", "--raft: a standalone node has no peers"},
		{"--standalone --non-voter", "", "--non-voter: a standalone node has no peers"},
		{"--standalone --roles warn", "", "without a token"},
		{"--standalone --envoy 127.0.0.1:7704 --envoy-insecure", "", "needs a token for every call"},
		{"--standalone --insecure", "TKCOORD_APP_TOKEN=" + token, "leave out --insecure"},
		{"--standalone", "TKCOORD_APP_TOKEN=short", "TKCOORD_APP_TOKEN: want a token of 16"},
		{"--standalone", "TKCOORD_APP_TOKN=" + token, "did you mean TKCOORD_APP_TOKEN"},
		{"--standalone", "TKCOORD_APP_TOKEN=" + token + " TKCOORD_OPERATOR_TOKEN=" + token, "have the same token"},
		{"--standalone --app-token-file " + valid, "TKCOORD_APP_TOKEN=" + token, "only one of them"},
		{"--standalone --app-token-file missing.token", "", "--app-token-file: open missing.token"},
		{"--standalone --app-token " + token, "", "can read command lines"},
		{"--standalone --tls-cert cert.pem", "", "a certificate and its key"},
		{"--standalone --backup-keep 3", "", "need --backup-dir"},
		{"--node-id a", "TKCOORD_APP_TOKEN=" + token, "no token with the role node"},
	} {
		data := filepath.Join(t.TempDir(), "data")
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		config := flags.String("config", "", "")
		if err := flags.Parse(append(strings.Fields(c.args), "--data", data)); err != nil {
			t.Fatal(err)
		}
		var d diagnosis
		d.examineSettings(&o, flags, *config, strings.Fields(c.env))
		if c.want == "" {
			d.wants(t, severityOK, checkSettings, "node node-1")
		} else {
			d.wants(t, severityFail, checkSettings, c.want)
		}
		if _, err := os.Stat(data); err == nil || d.has(severityFail, checkSettings, token) {
			t.Errorf("%s: the check has created the data directory, or has printed the token", c.args)
		}
	}
}

// A deployment may switch a symbolic link to the directory in which the node was started.
func TestPolicyFileIsReadByItsAbsolutePath(t *testing.T) {
	dir := t.TempDir()
	current := filepath.Join(dir, "current")
	deploy := func(policy string) {
		_ = os.Remove(current) // The link does not exist at first.
		if err := os.Symlink(filepath.Dir(fileOf(t, "policies.yaml", dailyLimits(policy+" 1"))), current); err != nil {
			t.Skip(err)
		}
	}
	deploy("old")
	t.Chdir(current)
	o := serveOptions{standalone: standaloneOptions{policies: "policies.yaml"}}
	file := o.newPolicyFile(slog.New(slog.DiscardHandler))
	deploy("new")
	content, err := file.Read(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if policies, err := content.Parse(); err != nil || policies[0].Name != "new" {
		t.Errorf("got %v and %v, want the policy of the new directory", policies, err)
	}
}
