package cli

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
	"github.com/tkcoord/tkcoord/server"
)

// The windows last years, so that none ends during a test.
const edgePolicies = "version: 2\npolicies: {busy: {limit: 100000, period: 3650d, leasing: {batch: 500}}, small: {limit: 5, period: 3650d}}"

// startEdge starts `tkcoord edge` on free ports, and waits until it listens. env has further variables, as NAME=VALUE.
func startEdge(t *testing.T, env []string, args ...string) *child {
	t.Helper()
	e := &child{t: t, name: "edge", env: env}
	e.runProgram(append([]string{"edge", "--api=127.0.0.1:0", "--envoy=127.0.0.1:0", "--http=127.0.0.1:0"}, args...))
	t.Cleanup(func() {
		e.kill()
		if t.Failed() {
			t.Logf("the edge said:\n%s", e.out)
		}
	})
	const line = `listening api=(\S+) envoy=\S+ http=(\S+)\n`
	addresses := regexp.MustCompile(line).FindStringSubmatch(e.awaitOutput(0, line))
	e.at = map[string]string{"api": addresses[1], "http": addresses[2]}
	return e
}

// startEdge starts an edge with the node's generated token for edges, and waits until it is ready.
func (n *standaloneChild) startEdge(t *testing.T, env []string, args ...string) *child {
	t.Helper()
	e := startEdge(t, env, append(args, "--addr", n.at["grpc"], "--token-file", filepath.Join(n.data, "edge.token"))...)
	e.awaitOutput(0, `\nready api=`)
	return e
}

func checkAtEdge(t *testing.T, e *child, policy string) string {
	t.Helper()
	code, body := requestWithToken(t, nil, http.MethodPost, "http://"+e.at["api"]+"/v1/check", "", `{"key": "ann", "policy": "`+policy+`"}`)
	return fmt.Sprint(code, " ", body)
}

func TestEdgeReturnsItsCreditsAtSIGTERM(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, edgePolicies)
	n.startReady()
	e := n.startEdge(t, nil)
	admitted := 0
	within(t, "the edge has decided a check", func() bool {
		if strings.HasPrefix(checkAtEdge(t, e, "busy"), `200 {"allowed":true`) {
			admitted++
		}
		_, metrics := httpGet(t, e.at["http"], "/metrics")
		return strings.Contains(metrics, `tkcoord_edge_requests_total{decided_by="edge",policy="busy",result="allowed"}`)
	})
	e.signal(syscall.SIGTERM)
	if code := e.wait(); code != exitDone {
		t.Errorf("the edge has ended with the exit code %d", code)
	}
	var key struct{ Used, Leased int }
	n.operate("key", "get", "busy", "ann", "-o", "json").json(t, &key)
	if key.Used != admitted || key.Leased != 0 {
		t.Errorf("after %d admissions, the key has %+v", admitted, key)
	}
}

func TestEdgeTakesItsFailModeFromTheEnvironment(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, edgePolicies)
	n.startReady()
	closed, open := n.startEdge(t, nil), n.startEdge(t, []string{"TKCOORD_FAIL=open"})
	n.kill()
	within(t, "the edge fails open", func() bool {
		return strings.HasPrefix(checkAtEdge(t, open, "small"), `200 {"allowed":true,"reason":"UNAVAILABLE"`)
	})
	if got := checkAtEdge(t, closed, "small"); !strings.HasPrefix(got, "503 ") || !closed.ready() {
		t.Errorf("by default, an edge must stay ready and refuse the check, but it responds with %s", got)
	}
}

// The leases and the policies of an edge belong to one cluster. Failing open would admit everything until somebody restarts the edge.
func TestEdgeNoticesAReplacedCluster(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, edgePolicies)
	n.startReady()
	token := n.token("edge")
	e := startEdge(t, []string{"TKCOORD_TOKEN=" + token}, "--addr", n.at["grpc"], "--fail", "open")
	within(t, "the edge gets a decision", func() bool { return strings.Contains(checkAtEdge(t, e, "small"), `"reason":"NONE"`) })
	n.kill()
	if err := os.RemoveAll(n.data); err != nil {
		t.Fatal(err)
	}
	n.env = []string{"TKCOORD_EDGE_TOKEN=" + token}
	n.startReady()
	e.awaitOutput(0, "level=ERROR.*another cluster than before.*restart the edge")
	if got := checkAtEdge(t, e, "small"); !strings.HasPrefix(got, "503 ") || e.ready() {
		t.Errorf("the edge must not be ready, but it responds with %s", got)
	}
}

func TestEdgeExplainsAMistakeOnce(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, edgePolicies)
	n.startReady()
	ownToken, files := filepath.Join(n.data, "edge.token"), catest.Node(t, t.TempDir(), "any-name", "127.0.0.1")
	for name, test := range map[string]struct {
		args []string
		want string
	}{
		"no node":     {[]string{"--addr", ports.Must(t), "--token-file", ownToken}, "cannot reach the cluster"},
		"HTTP port":   {[]string{"--addr", n.api, "--token-file", ownToken}, "gRPC"},
		"needless CA": {[]string{"--addr", n.at["grpc"], "--token-file", ownToken, "--tls-ca", files.CA}, "TLS"},
		"no token":    {[]string{"--addr", n.at["grpc"]}, "refuses its credential"},
		"wrong token": {[]string{"--addr", n.at["grpc"], "--token-file", fileOf(t, "token", "a-token-with-a-typo")}, "is not known"},
		"app's token": {[]string{"--addr", n.at["grpc"], "--token-file", filepath.Join(n.data, "app.token")}, "a token of their own"},
		"wrong role":  {[]string{"--addr", n.at["grpc"], "--token-file", filepath.Join(n.data, "operator.token")}, "has the role operator"},
	} {
		t.Run(name, func(t *testing.T) {
			e := startEdge(t, nil, append(test.args, "--fail", "open")...)
			e.awaitOutput(0, `level=ERROR.*`+test.want+`.*\n`)
			code, body := httpGet(t, e.at["http"], "/readyz")
			if code != http.StatusServiceUnavailable || !strings.Contains(body, test.want) {
				t.Errorf("/readyz: got %d %s", code, body)
			}
			if got := checkAtEdge(t, e, "small"); !strings.HasPrefix(got, "503 ") {
				t.Errorf("a check: got %s", got)
			}
			e.signal(syscall.SIGINT)
			if code := e.wait(); code != exitDone {
				t.Errorf("after Ctrl-C, the edge has ended with the exit code %d", code)
			}
			if said := e.out.String(); strings.Count(said, "level=ERROR")+strings.Count(said, "level=WARN") != 1 {
				t.Error("the edge has logged more than one problem")
			}
		})
	}
}

func TestEdgeWithTLSOnBothSides(t *testing.T) {
	t.Parallel()
	ofNode, ofEdge := catest.Node(t, t.TempDir(), "node", "127.0.0.1"), catest.Node(t, t.TempDir(), "edge", "127.0.0.1")
	n := newStandalone(t, edgePolicies, "--tls-cert", ofNode.Cert, "--tls-key", ofNode.Key)
	n.startReady()
	const token = "the-token-of-the-callers"
	e := n.startEdge(t, []string{"TKCOORD_APP_TOKEN=" + token},
		"--tls-ca", ofNode.CA, "--listen-tls-cert", ofEdge.Cert, "--listen-tls-key", ofEdge.Key)
	roots, err := pki.ReadPool(ofEdge.CA)
	if err != nil {
		t.Fatal(err)
	}
	for sent, want := range map[string]int{token: http.StatusOK, "": http.StatusUnauthorized, n.token("app"): http.StatusUnauthorized} {
		const check = `{"key": "ann", "policy": "small"}`
		code, body := requestWithToken(t, &tls.Config{RootCAs: roots}, http.MethodPost, "https://"+e.at["api"]+"/v1/check", sent, check)
		if code != want {
			t.Errorf("with the token %q: got %d %s, want %d", sent, code, body, want)
		}
	}
}

// The token has the role edge for the Go SDK, but a descriptor of Envoy could name a limit.
func TestAppTokenCannotSendLimits(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, edgePolicies+"\ndomains: {d: {user: {policy: small}}}")
	n.startReady()
	descriptor := &envoyv1.Descriptor{
		Entries: []*envoyv1.Entry{{Key: "user", Value: []byte("ann")}},
		Limit:   &envoyv1.Override{RequestsPerUnit: 99, Unit: envoyv1.Unit_UNIT_DAY},
	}
	req, conn := &envoyv1.RateLimitRequest{Domain: "d", Descriptors: []*envoyv1.Descriptor{descriptor}}, dialPlain(t, n.at["grpc"])
	for caller, isRefused := range map[string]bool{"app": true, "edge": false} {
		token := grpc.PerRPCCredentials(secretfile.FixedToken(n.token(caller)))
		err := conn.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, new(envoyv1.RateLimitResponse), token)
		if (status.Code(err) == codes.PermissionDenied) != isRefused {
			t.Errorf("with the token of %s: got %v", caller, err)
		}
	}
}

// A failed TLS handshake looks like an outage, but revoking a certificate must not turn the limits off.
func TestEdgeWithARevokedCertificate(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts processes")
	}
	c := startChildren(t, []string{"a"}, edgePolicies)
	files, err := ca.IssueClient(ca.Request{Dir: c.dir, Cluster: "e2e", Name: "shop", Role: access.Edge, Validity: validity})
	if err != nil {
		t.Fatal(err)
	}
	e := startEdge(t, nil, "--addr", c.nodes[0].at["grpc"], "--fail", "open", "--tls-ca", files.CA, "--tls-cert", files.Cert,
		"--tls-key", files.Key)
	e.awaitOutput(0, `\nready api=`)
	tkcoord(t, "cert", "revoke", "--yes", "--dir", c.dir, "--name", "shop").wants(t, exitDone, "")
	e.awaitOutput(0, "level=ERROR.*refuses its credential")
	if got := checkAtEdge(t, e, "small"); !strings.HasPrefix(got, "503 ") || e.ready() {
		t.Errorf("the edge must not be ready, but it responds with %s", got)
	}
}

func TestEdgeHidesItsMetricsFromWebPages(t *testing.T) {
	t.Parallel()
	e := startEdge(t, nil, "--addr", ports.Must(t))
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+e.at["http"]+"/metrics", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Host, req.Close = "rebound.example.com", true
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	if res.StatusCode != http.StatusForbidden {
		t.Errorf("got the status %d", res.StatusCode)
	}
}

func TestBoundsFitASmallEdge(t *testing.T) {
	const available = 256 << 20
	o, cfg := defaultEdgeOptions(), server.DefaultEdgeConfig()
	o.fitToMemory(&cfg, pflag.NewFlagSet("edge", pflag.ContinueOnError), available)
	total := cfg.SDK.MaxKeys*edgeKeyBytes + cfg.Limits.RequestBytes + cfg.Limits.Connections*48<<10
	if total > available/2 || total < available/4 {
		t.Errorf("%d keys and the limits %+v allow %d bytes, want a quarter to half of the memory", cfg.SDK.MaxKeys, cfg.Limits, total)
	}
}

func TestEdgeRefusesUnsafeSettings(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"--api :7605":                            `--api: ":7605" is reachable from other machines`,
		"--envoy 0.0.0.0:7604":                   `--envoy: "0.0.0.0:7604" is reachable from other machines`,
		"--api [::]:7605":                        "so its callers need a token",
		"--api 7605":                             `--api: got "7605", want HOST:PORT or off`,
		"--api off --envoy off":                  "would serve nobody",
		"--max-request-bytes 1000":               "want 33554432 to",
		"--fail opne":                            `--fail: got "opne", want closed or open`,
		"--listen-tls-cert c":                    "must be given together",
		"--listen-tls-cert c --listen-tls-key k": "the callers of an edge with TLS need a token",
	} {
		if r := tkcoord(t, append([]string{"edge"}, strings.Fields(args)...)...); r.code != exitUsage || !strings.Contains(r.stderr, want) {
			t.Errorf("%s: got the exit code %d and %q, want %q", args, r.code, r.stderr, want)
		}
	}
	misspelled := &child{t: t, name: "edge", env: []string{"TKCOORD_FIAL=open"}}
	misspelled.runProgram([]string{"edge", "--api=127.0.0.1:0", "--envoy=off", "--http=off"})
	t.Cleanup(misspelled.kill)
	if code := misspelled.wait(); code != exitUsage || !strings.Contains(misspelled.out.String(), "TKCOORD_FAIL") {
		t.Errorf("with a misspelled variable, got the exit code %d and %q", code, misspelled.out)
	}
}
