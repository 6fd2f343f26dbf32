package cli

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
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

func TestEdgeRefusesUnsafeSettings(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]string{
		"--api :7605":                            `--api: ":7605" is reachable from other machines`,
		"--envoy 0.0.0.0:7604":                   `--envoy: "0.0.0.0:7604" is reachable from other machines`,
		"--api [::]:7605":                        "so its callers need a token",
		"--api 7605":                             `--api: got "7605", want HOST:PORT or off`,
		"--api off --envoy off":                  "would serve nobody",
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
