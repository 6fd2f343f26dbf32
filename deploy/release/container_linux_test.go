package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path"
	"regexp"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// containerIP is the address of a container in its own network namespace. Connections through
// published ports come from it, so the node sees callers that are not on loopback.
const containerIP = "192.0.2.2"

// A container runs the release's image with its files, user and environment, in namespaces of its own.
type container struct {
	t    *testing.T
	root string
	// These are the image's configuration. A test may change them before start.
	Entrypoint, Cmd, Env []string
	Healthcheck          struct{ Test []string }
	// calls takes functions to the only thread that is in the container's network namespace.
	calls chan func()
	main  *exec.Cmd
}

func newContainer(t *testing.T) *container {
	layer, config := rootOf(t, []byte(readText(t, onlyFile(t, *releaseDir+"/*.image.tar"))), runtime.GOARCH)
	c := &container{t: t, root: t.TempDir(), calls: make(chan func())}
	settings := config["config"].(object)
	c.Entrypoint, c.Cmd, c.Env = toStrings(settings["Entrypoint"]), toStrings(settings["Cmd"]), toStrings(settings["Env"])
	c.Healthcheck.Test = toStrings(settings["Healthcheck"].(object)["Test"])
	untar := exec.Command("tar", "-x", "-p", "--same-owner", "-C", c.root)
	untar.Stdin = bytes.NewReader(layer)
	if text, err := untar.CombinedOutput(); err != nil {
		t.Fatalf("tar: %v\n%s", err, text)
	}
	go func() {
		runtime.LockOSThread() // The thread stays locked, so it ends with this goroutine.
		for {
			select {
			case call := <-c.calls:
				call()
			case <-t.Context().Done():
				return
			}
		}
	}()
	err := c.inNetwork(func() error {
		if err := syscall.Unshare(syscall.CLONE_NEWNET); err != nil {
			return err
		}
		return exec.Command("sh", "-ec", "ip link set lo up; ip address add "+containerIP+"/32 dev lo").Run()
	})
	if err != nil {
		t.Fatalf("cannot create a network namespace: %v", err)
	}
	return c
}

func toStrings(list any) (all []string) {
	for _, item := range list.([]any) {
		all = append(all, item.(string))
	}
	return all
}

// inNetwork calls f in the container's network namespace.
func (c *container) inNetwork(f func() error) error {
	result := make(chan error)
	select {
	case c.calls <- func() { result <- f() }:
		return <-result
	case <-c.t.Context().Done():
		return c.t.Context().Err()
	}
}

// command returns a process in the container, which is killed at the end of the test.
func (c *container) command(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(c.t.Context(), "/usr/bin/"+path.Base(args[0]), args[1:]...)
	cmd.Args[0], cmd.Dir, cmd.Env = args[0], "/", c.Env
	cmd.SysProcAttr = &syscall.SysProcAttr{Chroot: c.root, Credential: &syscall.Credential{Uid: nonRoot, Gid: nonRoot}}
	return cmd
}

// exec is like docker exec -i. The error has the command's output.
func (c *container) exec(stdin string, args ...string) error {
	return c.inNetwork(func() error {
		cmd := c.command(args...)
		cmd.Stdin = strings.NewReader(stdin)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%q: %w\n%s", args, err, out)
		}
		return nil
	})
}

// start runs the container's command as process 1, and waits until the health check passes.
func (c *container) start() {
	c.t.Helper()
	isHealthy := func() bool { return c.exec("", c.Healthcheck.Test[1:]...) == nil }
	if isHealthy() {
		c.t.Error("the health check passes without a node")
	}
	cmd := c.command(append(c.Entrypoint, c.Cmd...)...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr.Cloneflags = c.t.Output(), c.t.Output(), syscall.CLONE_NEWPID
	if err := c.inNetwork(cmd.Start); err != nil {
		c.t.Fatal(err)
	}
	c.main = cmd
	c.t.Cleanup(func() { _ = cmd.Wait() }) // stop checks how a container ends.
	waitUntil(c.t, "the container is healthy", isHealthy)
}

func (c *container) stop() {
	c.t.Helper()
	if err := c.main.Process.Signal(syscall.SIGTERM); err != nil {
		c.t.Fatal(err)
	}
	if err := c.main.Wait(); err != nil {
		c.t.Errorf("the container has ended with %v", err)
	}
}

// publish maps a free port on this machine's loopback to a port of the container, and returns the address.
func (c *container) publish(port string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		c.t.Fatal(err)
	}
	return c.publishAt(l, port)
}

// publishAt forwards the connections of l to a port of the container, and returns the address of l.
func (c *container) publishAt(l net.Listener, port string) string {
	c.t.Cleanup(func() { l.Close() })
	go func() {
		for {
			outer, err := l.Accept()
			if err != nil {
				return
			}
			go c.forward(outer, port)
		}
	}()
	return l.Addr().String()
}

func (c *container) forward(outer net.Conn, port string) {
	defer outer.Close()
	var inner net.Conn
	err := c.inNetwork(func() (err error) {
		inner, err = net.Dial("tcp", net.JoinHostPort(containerIP, port))
		return err
	})
	if err != nil {
		return
	}
	go func() {
		_, _ = io.Copy(inner, outer) // An error ends the connection, as its end does.
		inner.Close()
	}()
	_, _ = io.Copy(outer, inner)
}

// check checks the key ann under the policy reports through a published port, with the host name
// of a Compose service. It returns the response's status and body.
func (c *container) check(token string) string {
	c.t.Helper()
	url := "http://" + c.publish("7705") + "/v1/check"
	req, err := http.NewRequest(http.MethodPost, url, strings.NewReader(`{"policy": "reports", "key": "ann"}`))
	if err != nil {
		c.t.Fatal(err)
	}
	req.Host = "tkcoord:7705"
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(token))
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		c.t.Fatal(err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		c.t.Fatal(err)
	}
	return res.Status + " " + string(body)
}

func (c *container) wantCheck(token, want string) {
	c.t.Helper()
	if got := c.check(token); !strings.Contains(got, want) {
		c.t.Errorf("got %s, want %s", got, want)
	}
}

// wantSDKWorks checks the key bob with the Go SDK, which learns the leader's address, through a published port.
func (c *container) wantSDKWorks(tokenFile string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.TokenFile = []string{c.publish("7700")}, tokenFile
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		c.t.Fatal(err)
	}
	defer e.Close()
	for _, want := range []bool{true, true, false} {
		if d, err := e.Limiter("reports").Check(ctx, "bob", 1); err != nil || d.Allowed != want {
			c.t.Errorf("the SDK gets %+v, %v; want allowed to be %t", d, err, want)
		}
	}
}

// wantCommandWorks runs the program outside the container, through a published port.
func (c *container) wantCommandWorks(args ...string) {
	c.t.Helper()
	mustRun(c.t, c.root+"/usr/bin/tkcoord", append(args, "--timeout=30s", "--addr", c.publish("7700"))...)
}

// configure applies the only service of a file in deploy/compose. variables is the environment of Compose.
func (c *container) configure(name string, variables map[string]string) {
	var file struct {
		Services map[string]struct {
			Command, Volumes, Ports []string
			Environment             map[string]string
			ReadOnly                bool `yaml:"read_only"`
		}
	}
	if err := yaml.Unmarshal([]byte(readText(c.t, "../compose/"+name)), &file); err != nil || len(file.Services) != 1 {
		c.t.Fatalf("%s has %d services: %v", name, len(file.Services), err)
	}
	s := file.Services["tkcoord"]
	if got, want := strings.Join(s.Ports, " "), "127.0.0.1:7705:7705 127.0.0.1:7700:7700"; got != want {
		c.t.Errorf("%s publishes %s, want %s", name, got, want)
	}
	if s.Command != nil {
		c.Cmd = s.Command
	}
	for name, value := range s.Environment {
		c.Env = append(c.Env, name+"="+os.Expand(value, func(v string) string { return variables[strings.TrimSuffix(v, ":-")] }))
	}
	for _, volume := range s.Volumes {
		if parts := strings.Split(volume, ":"); strings.HasPrefix(volume, "./") {
			mustRun(c.t, "cp", "-r", "../compose/"+parts[0], c.root+parts[1])
		} else if parts[1] != "/var/lib/tkcoord" {
			c.t.Errorf("the volume %s is not the image's", volume)
		}
	}
	if s.ReadOnly { // The user can write nowhere else outside the volume.
		mustRun(c.t, "chmod", "500", c.root+"/tmp")
	}
}

func TestContainer(t *testing.T) {
	requireRelease(t, "ip", "tar")
	if os.Getuid() != 0 {
		testenv.SkipMissing(t, "root", "only root can run a node in the image")
	}
	for name, test := range map[string]func(*testing.T, *container){
		"default": testDefaultContainer, "compose": testComposeService, "compose-dev": testDevService, "github": testGitHubService,
		"edge": testEdgeContainer,
	} {
		t.Run(name, func(t *testing.T) { test(t, newContainer(t)) })
	}
}

// Without any setting, the image generates tokens, takes policies by a command, and keeps both with its counts.
func testDefaultContainer(t *testing.T, c *container) {
	const appToken, operatorToken = "/var/lib/tkcoord/app.token", "/var/lib/tkcoord/operator.token"
	c.start()
	policies := readText(t, "../compose/policies/policies.yaml")
	if err := c.exec(policies, "tkcoord", "policy", "apply", "-f", "-", "--yes", "--token-file", operatorToken); err != nil {
		t.Fatal(err)
	}
	token := readText(t, c.root+appToken)
	c.wantCheck("", "401 ")
	c.wantCheck(token, `"remaining":1,`)
	c.wantSDKWorks(c.root + appToken)
	c.wantCommandWorks("status", "--token-file", c.root+operatorToken)
	c.stop()
	c.start()
	c.wantCheck(token, `"remaining":0,`)
	c.stop()
}

func testComposeService(t *testing.T, c *container) {
	const token = "a-token-from-the-environment"
	c.configure("compose.yaml", map[string]string{"TKCOORD_APP_TOKEN": token})
	c.start()
	c.wantCheck(token, `"limit":2,"remaining":1,`)
	c.wantCommandWorks("status", "--token-file", c.root+"/var/lib/tkcoord/operator.token")
	mustRun(t, "sed", "-i", "s/limit: 2/limit: 5000/", c.root+"/policies/policies.yaml")
	waitUntil(t, "the node applies the changed file", func() bool { return strings.Contains(c.check(token), `"limit":5000,`) })
	c.stop()
}

// The image also runs an edge, which reaches the node of the Compose file without TLS, and has the image's health check.
func testEdgeContainer(t *testing.T, node *container) {
	const edgeToken, appToken = "the-token-of-the-edge", "the-token-of-its-callers"
	node.configure("compose.yaml", map[string]string{"TKCOORD_EDGE_TOKEN": edgeToken})
	node.start()
	c := newContainer(t)
	var l net.Listener
	err := c.inNetwork(func() (err error) {
		l, err = net.Listen("tcp", containerIP+":0")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	c.Cmd = []string{"edge"}
	c.Env = append(c.Env, "TKCOORD_ADDR="+node.publishAt(l, "7700"), "TKCOORD_TOKEN="+edgeToken, "TKCOORD_APP_TOKEN="+appToken)
	c.start()
	c.wantCheck("", "401 ")
	c.wantCheck(appToken, `"limit":2,"remaining":1,`)
	c.stop()
	node.stop()
}

func testDevService(_ *testing.T, c *container) {
	c.configure("compose.dev.yaml", nil)
	c.start()
	c.wantCheck("", `"remaining":1,`)
	c.wantSDKWorks("")
	c.wantCommandWorks("status")
	c.wantCommandWorks("top", "--once") // It needs the Monitor service.
	c.stop()
}

// The example's step must also replace a sample policy with one of another kind.
func testGitHubService(t *testing.T, c *container) {
	workflow := readText(t, "../../examples/ci/github.yaml")
	example := regexp.MustCompile(`(?s)--entrypoint (\S+).*(tkcoord policy .*) <`).FindStringSubmatch(workflow)
	c.Entrypoint, c.Cmd = example[1:2], nil
	c.start()
	policies := readText(t, "../compose/policies/policies.yaml") + "  api: { strategy: gcra, limit: 7, period: 1h }\n"
	if err := c.exec(policies, strings.Fields(example[2])...); err != nil {
		t.Fatal(err)
	}
	c.wantCheck("", `"remaining":1,`)
	c.stop()
}
