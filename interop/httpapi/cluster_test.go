package httpapi

import (
	"context"
	"flag"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"github.com/tkcoord/tkcoord/jepsen/host/local"
	"github.com/tkcoord/tkcoord/jepsen/host/netfault"
)

var (
	long    = flag.Bool("long", false, "run the tests, which install third-party programs")
	program = flag.String("tkcoord", "", "absolute `path` of the tkcoord program; by default it is built")
)

// startTimeout only ends a test that would otherwise hang.
const startTimeout = 2 * time.Minute

// The limits of api, reports and login recover so slowly that no test sees it.
const policies = `version: 2
policies:
  api:    { strategy: gcra, limit: 5, period: 240h, plans: { pro: { limit: 20 } } }
  reports: { strategy: gcra, limit: 5, period: 240h, plansFrom: reports, plans: { pro: { limit: 20 } } }
  login:  { strategy: gcra, limit: 5, period: 240h, applicationRefunds: true }
  trial:  { strategy: gcra, limit: 1, period: 240h, shadow: true }
  ranges: { strategy: gcra, limit: 2, period: 240h, patterns: { "127.8.0.0/20": { unlimited: true }, "::1/128": { limit: 3 } } }
  hourly: { strategy: fixedWindow, limit: 100, period: 1h }
  tokens: { limit: 100000, period: 1h, overdraft: true }
  units:  { limit: 1000000, period: 87600h, plans: { exact: {} } }
  exports: { concurrency: { limit: 1, perKey: true } }
  deploy: { concurrency: { limit: 1000 } }
  llm-requests: { strategy: gcra, limit: 100, period: 2400h }
  llm-user: { limit: 100000, period: month, overdraft: true }
  llm-calls: { concurrency: { limit: 5, perKey: true } }
  llm-team: { limit: 500000, period: month, overdraft: true }
  llm-org:  { limit: 900000, period: month, overdraft: true }
`

const (
	clientToken   = "token-of-the-client"
	operatorToken = "token-of-the-operator"
	edgeToken     = "token-of-the-edges"
	callers       = `- {name: nodes, role: node, token: token-of-the-nodes}
- {name: shop, role: client, token: ` + clientToken + `}
- {name: edges, role: edge, token: ` + edgeToken + `}
- {name: ops, role: operator, token: ` + operatorToken + `}
`
)

// A cluster has nodes that authenticate their callers.
type cluster struct {
	*local.Cluster
	// api has the address of each node's HTTP API.
	api []string
	// edges is empty unless the cluster is a result of withEdges. api then has the addresses of these edges.
	edges []*edgeProcess
	// tlsDir has ca.pem and the client certificate proxy.pem. It is empty if the cluster uses tokens.
	tlsDir string
	// binary is the path of the program.
	binary string
	// dir is the working directory of the nodes. It has callers.yaml and, with TLS, their deny lists denied-by-NODE.
	dir string
}

func needLong(t *testing.T) {
	if !*long {
		t.Skip("it installs third-party programs; run it with -long")
	}
}

// startCluster starts three nodes.
func startCluster(t *testing.T, withTLS bool, nodeFlags ...string) *cluster {
	return startNodes(t, 3, withTLS, nodeFlags...)
}

func startNodes(t *testing.T, nodes int, withTLS bool, nodeFlags ...string) *cluster {
	return startBelow(t, nil, nodes, withTLS, nodeFlags)
}

// startRegion starts a region of c, which must have TLS, and waits until the region has the policies of c.
func (c *cluster) startRegion(t *testing.T, nodes int) *cluster {
	check(t, c.Run(t.Context(), "region", "add", "eu"))
	region := startBelow(t, c, nodes, true, []string{"--parent=" + strings.Join(c.Addresses(), ",")})
	await(t, "the region has joined", func() bool {
		return region.get(t, region.api[0], "/v1/key?policy=units&key=k", operatorToken, nil) == http.StatusOK
	})
	return region
}

// startBelow starts the root if parent is nil, and otherwise the region eu. NODE in a flag stands for the name of each node.
func startBelow(t *testing.T, parent *cluster, nodes int, withTLS bool, nodeFlags []string) *cluster {
	dir, binary := t.TempDir(), *program
	if binary == "" {
		binary = filepath.Join(dir, "tkcoord")
		check(t, host.Build(t.Context(), host.BuildOptions{Package: host.Program, NoFaults: true, Out: binary}))
	}
	c := &cluster{binary: binary, dir: dir}
	cfg := local.Config{Binary: binary, Dir: dir, Name: "http", Nodes: nodes, Policies: write(t, dir, "policies.yaml", policies)}
	if parent != nil {
		cfg.Name, cfg.Policies = "eu", ""
	}
	cfg.ClientFlags = []string{"--token-file=" + write(t, dir, "token", operatorToken)}
	security := func(string) []string { return []string{"--callers=" + write(t, dir, "callers.yaml", callers)} }
	if withTLS {
		c.tlsDir = filepath.Join(dir, "tls")
		if parent == nil {
			run(t, dir, binary, "cert", "ca", "--dir=tls")
		} else {
			run(t, dir, "mkdir", "tls")
			run(t, parent.tlsDir, "cp", "ca.pem", "ca-key.pem", c.tlsDir)
		}
		run(t, dir, binary, "cert", "client", "proxy", "--dir=tls", "--cluster="+cfg.Name)
		run(t, dir, binary, "cert", "operator", "ops", "--dir=tls", "--cluster="+cfg.Name)
		for _, suffix := range []string{".pem", "-key.pem"} {
			check(t, os.Rename(filepath.Join(c.tlsDir, "client-proxy"+suffix), filepath.Join(c.tlsDir, "proxy"+suffix)))
		}
		files := func(name string) []string {
			return []string{"--tls-cert=tls/" + name + ".pem", "--tls-key=tls/" + name + "-key.pem", "--tls-ca=tls/ca.pem"}
		}
		cfg.ClientFlags = files("client-ops")
		security = func(node string) []string {
			run(t, dir, binary, "cert", "node", node, "--dir=tls", "--cluster="+cfg.Name, "--host=127.0.0.1")
			return append(files("node-"+node), "--callers="+write(t, dir, "callers.yaml", callers),
				"--tls-deny-list="+write(t, dir, "denied-by-"+node, ""))
		}
	}
	cfg.NodeSettings = func(node string) (flags, env []string) {
		c.api = append(c.api, freeAddress(t))
		for _, flag := range nodeFlags {
			flags = append(flags, strings.ReplaceAll(flag, "NODE", node))
		}
		return append(slices.Concat(security(node), flags), "--api="+c.api[len(c.api)-1]), nil
	}
	ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
	defer cancel()
	var err error
	c.Cluster, err = local.Start(ctx, cfg)
	check(t, err)
	t.Cleanup(func() {
		for _, failure := range c.Failures() {
			t.Error(failure)
		}
		check(t, c.Close())
	})
	return c
}

func (c *cluster) killAll(t *testing.T) {
	for _, node := range c.Nodes {
		check(t, node.Kill())
	}
}

func (c *cluster) startAll(t *testing.T) {
	for _, node := range c.Nodes {
		check(t, node.Start())
	}
}

// withLeaderlessNode returns c with a node that has no leader in the place of the node with the index i, or
// with an edge that has never reached a node if c has edges. c must use tokens.
func (c *cluster) withLeaderlessNode(t *testing.T, i int) *cluster {
	dir, changed := t.TempDir(), *c
	changed.api = slices.Clone(c.api)
	if len(c.edges) > 0 {
		changed.api[i] = c.startEdge(t, nil, "--addr="+freeAddress(t)).api
		return &changed
	}
	changed.api[i] = freeAddress(t)
	argv := []string{c.binary, "serve", "--data=data", "--callers=" + write(t, dir, "callers.yaml", callers), "--api=" + changed.api[i]}
	for _, listener := range []string{"grpc", "raft", "gossip", "http"} {
		argv = append(argv, "--"+listener+"=127.0.0.1:0")
	}
	serve(t, dir, changed.api[i], nil, argv...)
	return &changed
}

// withOutage returns a copy of c whose nodes all respond with 503 while isFailing is true.
func (c *cluster) withOutage(t *testing.T, isFailing *atomic.Bool) *cluster {
	changed := *c
	changed.api = nil
	for _, address := range c.api {
		node := &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = "http", address
			r.Out.Header["X-Forwarded-For"] = r.In.Header["X-Forwarded-For"]
		}}
		front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if isFailing.Load() {
				w.WriteHeader(http.StatusServiceUnavailable)
				return
			}
			node.ServeHTTP(w, r)
		}))
		t.Cleanup(front.Close)
		changed.api = append(changed.api, front.Listener.Addr().String())
	}
	return &changed
}

// serve starts a program, and waits until it listens at address. Its log is shown if the test fails.
func serve(t *testing.T, dir, address string, env []string, argv ...string) {
	p := startProgram(t, nil, dir, env, argv...)
	await(t, argv[0]+" listens", func() bool {
		if !p.Running() {
			t.Fatalf("%s has exited", argv[0])
		}
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
}

// startProgram starts a program in the network namespace of thread, which may be nil. Its log is shown if the test fails.
func startProgram(t *testing.T, thread *netfault.Thread, dir string, env []string, argv ...string) *host.Process {
	log := filepath.Join(dir, "log")
	p, err := host.StartProcess(host.Spec{
		Name: filepath.Base(argv[0]), Argv: func(int) []string { return argv }, Env: env, Dir: dir, Log: log, Thread: thread,
	})
	check(t, err)
	t.Cleanup(func() {
		check(t, p.Close())
		if text, _ := os.ReadFile(log); t.Failed() {
			t.Logf("the log of %s:\n%s", argv[0], text)
		}
	})
	return p
}

func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for end := time.Now().Add(startTimeout); !done(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// A response has the status, the headers and the body of an HTTP response.
type response struct {
	status int
	header http.Header
	body   string
}

// send sends a request from the loopback address from. The request has a form as its body, unless form is
// empty. Each header has the form "Name: value".
func send(t *testing.T, from, url, form string, headers ...string) response {
	t.Helper()
	method := http.MethodGet
	if form != "" {
		method, headers = http.MethodPost, append(headers, "Content-Type: application/x-www-form-urlencoded")
	}
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(form))
	check(t, err)
	for _, h := range headers {
		name, value, _ := strings.Cut(h, ": ")
		req.Header.Add(name, value)
	}
	req.Host = req.Header.Get("Host")
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
	res, err := (&http.Transport{DialContext: dialer.DialContext, DisableKeepAlives: true}).RoundTrip(req)
	check(t, err)
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	check(t, err)
	return response{res.StatusCode, res.Header, string(body)}
}

func (r response) want(t *testing.T, status int) response {
	t.Helper()
	if r.status != status {
		t.Fatalf("got the status %d, want %d\n%v\n%s", r.status, status, r.header, r.body)
	}
	return r
}

// cached returns a directory in the user's cache, which install fills whenever version has changed.
func cached(t *testing.T, name, version string, install func(dir string)) string {
	cache, err := os.UserCacheDir()
	check(t, err)
	dir := filepath.Join(cache, "tkcoord-httpapi", name)
	if installed, err := os.ReadFile(filepath.Join(dir, "installed")); err != nil || string(installed) != version {
		check(t, os.RemoveAll(dir))
		check(t, os.MkdirAll(dir, 0o755))
		install(dir)
		write(t, dir, "installed", version)
	}
	return dir
}

// run runs a program that must succeed, and returns its output.
func run(t *testing.T, dir string, argv ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Dir = dir
	output, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%q: %v\n%s", argv, err, output)
	}
	return string(output)
}

func freeAddress(t *testing.T) string {
	address, err := ports.Reserve()
	check(t, err)
	return address
}

// read returns a file of the repository.
func read(t *testing.T, path string) string {
	text, err := os.ReadFile(filepath.Join("../..", path))
	check(t, err)
	return string(text)
}

func write(t *testing.T, dir, name, text string) (path string) {
	path = filepath.Join(dir, name)
	check(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
