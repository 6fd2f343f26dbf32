package cli

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// Environment variables for the processes that tests start from the test binary.
const (
	asProgram = "TEST_AS_TKCOORD" // run as tkcoord instead of running tests
	fileSize  = "TEST_FILE_SIZE"  // maximum file size in bytes, to simulate a full disk
	asNobody  = "TEST_AS_NOBODY"  // drop root privileges, which would bypass file permissions
)

// long enables the tests that inherently take many seconds. .ci/nightly sets it.
var long = flag.Bool("long", false, "also kill and replace nodes of a cluster, again and again")

// timed enables the verdicts that depend on the speed of the machine. Only .ci/nightly sets it.
var timed = flag.Bool("timed", false, "also judge how long the cluster takes; needs an idle machine")

func TestMain(m *testing.M) {
	if os.Getenv(asProgram) == "" {
		_ = flag.Set("test.parallel", "6") // Most tests mostly wait for clusters. The command line overrides this.
		flag.Parse()
		unsetInheritedSettings()
		os.Exit(m.Run())
	}
	if size := os.Getenv(fileSize); size != "" {
		var l unix.Rlimit
		fmt.Sscan(size, &l.Cur)
		l.Max = l.Cur
		if err := unix.Setrlimit(unix.RLIMIT_FSIZE, &l); err != nil {
			panic(err)
		}
		signal.Ignore(syscall.SIGXFSZ) // so that writes fail instead
	}
	if err := enterMemoryGroup(); err != nil {
		panic(err)
	}
	if os.Getenv(asNobody) != "" && os.Getuid() == 0 {
		if err := syscall.Setuid(65534); err != nil {
			panic(err)
		}
	}
	os.Exit(Main())
}

// unsetInheritedSettings removes the variables that configure tkcoord from the environment, which
// the commands under test and their child processes would otherwise read.
func unsetInheritedSettings() {
	for _, assignment := range os.Environ() {
		name, _, _ := strings.Cut(assignment, "=")
		if prefix, _, _ := strings.Cut(name, "_"); prefix == "TKCOORD" || prefix == "THROTTLEKIT" || prefix == "OTEL" {
			_ = os.Unsetenv(name) // The name is valid.
		}
	}
}

// within waits until cond is true. Its timeout is generous, because it only has to end a test that
// hangs, even on a busy machine.
func within(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(testTimeout); !cond(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within %v: %s", testTimeout, what)
		}
	}
}

const testTimeout = 30 * time.Second

// A child is a `tkcoord serve` in a process of its own.
type child struct {
	t    testing.TB
	name string   // empty for a standalone node, which chooses its own name
	args []string // arguments other than the addresses
	env  []string
	at   map[string]string // address by listener, once the node has started

	cmd   *exec.Cmd
	out   *output // stdout and stderr since the last start
	ended chan struct{}
	state *os.ProcessState // set once the process has exited
}

// output collects the output of a process.
type output struct {
	mu  sync.Mutex // guards buf
	buf bytes.Buffer
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.buf.String()
}

var listening = regexp.MustCompile(`(?m)^listening node=\S+ grpc=(\S+)(?: raft=(\S+) gossip=(\S+))? http=(\S+)` +
	`(?: envoy=(\S+))?(?: api=(\S+))?$`)

// start starts the process, on its previous addresses if it has run before, and waits until it
// listens.
func (c *child) start() {
	c.t.Helper()
	for tries := 1; ; tries++ {
		c.run()
		within(c.t, "node "+c.name+" listens", func() bool { return c.gone() || listening.MatchString(c.out.String()) })
		if !c.gone() {
			break
		}
		// An unrelated connection may briefly occupy the node's port.
		if tries == 20 || !strings.Contains(c.out.String(), "address already in use") {
			c.t.Fatalf("node %s ended: %v:\n%s", c.name, c.state, c.out)
		}
		time.Sleep(100 * time.Millisecond)
	}
	m := listening.FindStringSubmatch(c.out.String())
	c.at = map[string]string{"grpc": m[1], "raft": m[2], "gossip": m[3], "http": m[4], "envoy": m[5], "api": m[6]}
}

func (c *child) gone() bool {
	select {
	case <-c.ended:
		return true
	default:
		return false
	}
}

// dropOverridden removes each "--flag value" pair whose flag appears again later, so that a test can override a node's default flags.
func dropOverridden(args []string) []string {
	var kept []string
	for i := 0; i < len(args); i++ {
		if strings.HasPrefix(args[i], "--") && slices.Contains(args[i+1:], args[i]) && !strings.HasPrefix(args[i+1], "--") {
			i++
			continue
		}
		kept = append(kept, args[i])
	}
	return kept
}

func (c *child) run() {
	c.t.Helper()
	args, listeners := []string{"serve"}, []string{"grpc", "http"}
	if c.name != "" {
		args, listeners = append(args, "--node-id", c.name), append(listeners, "raft", "gossip")
	}
	args = append(args, c.args...)
	for _, listener := range listeners {
		at, ok := c.at[listener]
		if !ok {
			at = ports.Must(c.t)
		}
		args = append(args, "--"+listener, at)
	}
	c.runProgram(dropOverridden(args))
}

// runProgram starts the process with exactly these arguments.
func (c *child) runProgram(args []string) {
	c.t.Helper()
	c.cmd, c.out, c.ended = exec.Command(os.Args[0], args...), &output{}, make(chan struct{})
	c.cmd.Env = append(append(os.Environ(), asProgram+"=1"), c.env...)
	c.cmd.Stdout, c.cmd.Stderr = c.out, c.out
	if err := c.cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	go func() {
		_ = c.cmd.Wait() // ProcessState has the result
		c.state = c.cmd.ProcessState
		close(c.ended)
	}()
}

// signal sends a signal to the process.
func (c *child) signal(s syscall.Signal) {
	c.t.Helper()
	if err := c.cmd.Process.Signal(s); err != nil {
		c.t.Fatalf("%v to node %s: %v", s, c.name, err)
	}
}

// kill ends the process as a crash would.
func (c *child) kill() {
	_ = c.cmd.Process.Kill() // it may be gone already
	<-c.ended
}

// wait waits for the process to end and returns its exit code.
func (c *child) wait() int {
	c.t.Helper()
	select {
	case <-c.ended:
	case <-time.After(testTimeout):
		c.t.Fatalf("node %s did not end within %v", c.name, testTimeout)
	}
	return c.state.ExitCode()
}

// ready reports whether the node's readiness check passes.
func (c *child) ready() bool {
	code, _ := httpGet(c.t, c.at["http"], "/readyz")
	return code == http.StatusOK
}

// httpGet returns the status code and body of a GET request. The code is 0 if there is no response.
func httpGet(t testing.TB, address, path string) (int, string) {
	t.Helper()
	code, _, body := httpDo(t, http.MethodGet, address, path)
	return code, body
}

func httpDo(t testing.TB, method, address, path string) (int, http.Header, string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "http://"+address+path, nil)
	if err != nil {
		t.Fatal(err)
	}
	// Without keep-alives, no connection outlives the test.
	res, err := (&http.Client{Transport: &http.Transport{DisableKeepAlives: true}}).Do(req)
	if err != nil {
		return 0, nil, err.Error()
	}
	defer res.Body.Close()
	var body bytes.Buffer
	_, _ = body.ReadFrom(res.Body)
	return res.StatusCode, res.Header, body.String()
}

// children are the nodes of one cluster, in processes of their own, with TLS.
type children struct {
	nodes []*child
	tls   pki.Files // a client's certificate
	dir   string    // holds certificates and data
}

// validity is the lifetime of test certificates. It is long enough to cause no expiry warnings.
const validity = 90 * 24 * time.Hour

// startChildren starts nodes, bootstraps them with `tkcoord init` and args, and waits until all are
// ready.
func startChildren(t testing.TB, names []string, policies string, args ...string) *children {
	t.Helper()
	dir := t.TempDir()
	if err := ca.Create(dir, validity); err != nil {
		t.Fatal(err)
	}
	c := &children{dir: dir}
	var err error
	req := ca.Request{Dir: dir, Cluster: "e2e", Name: "edge", Role: access.Operator, Validity: validity}
	c.tls, err = ca.IssueClient(req)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, n := range c.nodes {
			n.kill()
			if t.Failed() {
				t.Logf("node %s said:\n%s", n.name, n.out)
			}
		}
	})
	var join []string
	for _, name := range names {
		req.Name = name
		tls, err := ca.IssueNode(req)
		if err != nil {
			t.Fatal(err)
		}
		n := &child{t: t, name: name, args: []string{
			"--cluster", "e2e", "--data", filepath.Join(dir, name),
			"--tls-cert", tls.Cert, "--tls-key", tls.Key, "--tls-ca", tls.CA,
			"--join", strings.Join(join, ","), "--digest-every", "0",
		}}
		n.start()
		c.nodes = append(c.nodes, n)
		join = append(join, n.at["gossip"])
	}
	for _, n := range c.nodes { // so that each finds the others after a restart
		n.args = append(n.args, "--join", strings.Join(join, ","))
	}
	c.bootstrap(t, append(args, "--policies", fileOf(t, "policies.yaml", policies))...)
	c.waitReady(t)
	return c
}

// bootstrap runs `tkcoord init` for the nodes.
func (c *children) bootstrap(t testing.TB, args ...string) {
	t.Helper()
	args = append([]string{
		"init", "--timeout", testTimeout.String(), "--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key,
	}, args...)
	var out output
	if code := run(t.Context(), append(args, c.addresses()...), nil, &out, &out); code != exitDone {
		t.Fatalf("tkcoord init ended with %d: %s", code, &out)
	}
}

func (c *children) waitReady(t testing.TB) {
	t.Helper()
	for _, n := range c.nodes {
		within(t, "node "+n.name+" is ready", n.ready)
	}
}

func (c *children) addresses() (all []string) {
	for _, n := range c.nodes {
		all = append(all, n.at["grpc"])
	}
	return all
}

// named returns the node with the given name.
func (c *children) named(t testing.TB, name string) *child {
	t.Helper()
	for _, n := range c.nodes {
		if n.name == name {
			return n
		}
	}
	t.Fatalf("no node %q", name)
	return nil
}
