package cli

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// tkcoord dev takes its address and its size from the environment. With --until-eof, it cleans up
// when the process that has started it dies, and so closes all of its streams.
func TestDevInTheEnvironmentOfATest(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has all addresses of 127.0.0.0/8")
	}
	t.Parallel() // it mostly waits
	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "dev", "--base-port=0", "--until-eof")
	cmd.Env = append(os.Environ(), asProgram+"=1", "TMPDIR="+dir, "TKCOORD_DEV_LISTEN=127.0.0.69", "TKCOORD_DEV_NODES=1")
	stdin, stdinErr := cmd.StdinPipe()
	stdout, stdoutErr := cmd.StdoutPipe()
	if err := errors.Join(stdinErr, stdoutErr, cmd.Start()); err != nil {
		t.Fatal(err)
	}
	out := &output{}
	go io.Copy(out, stdout)
	within(t, "the cluster is ready", func() bool { return strings.Contains(out.String(), "Ctrl-C") })
	at := regexp.MustCompile(`(?s)(127.0.0.69:\d+)\napi http://127.0.0.69:.*\nready (127.0.0.69:\d+);`).FindStringSubmatch(out.String())
	if at == nil {
		t.Fatalf("want one node at 127.0.0.69:\n%s", out)
	}
	tkcoord(t, "health", "--http", at[1]).wants(t, exitDone, "")
	tkcoord(t, "check", "login", "k", "--addr", at[2]).wants(t, exitDone, "")
	stdout.Close()
	stdin.Close()
	within(t, "the temporary directory is removed", func() bool {
		entries, err := os.ReadDir(dir)
		return err == nil && len(entries) == 0
	})
	if err := cmd.Wait(); err != nil {
		t.Errorf("it ended with %v", err)
	}
}

func TestHealthOfANodeThatIsNotReady(t *testing.T) {
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, r.URL.Path+" has no leader", http.StatusServiceUnavailable)
	}))
	defer node.Close()
	t.Setenv("TKCOORD_HTTP", strings.TrimPrefix(node.URL, "http://127.0.0.1"))
	if r := tkcoord(t, "health"); r.code != exitFailed || !strings.Contains(r.stderr, "/readyz has no leader") {
		t.Errorf("got %d, %q; want a failure with the node's reason", r.code, r.stderr)
	}
}

// The only member of a cluster sends no client to the address that it advertises, which is wrong
// behind a port mapping, and may even be that of another cluster.
func TestOnlyMemberGivesNoLeaderHint(t *testing.T) {
	t.Parallel()
	c := startReal(t, 1, "version: 2\npolicies: {api: {limit: 1, period: 1h}}")
	client := tkcoordv1.NewEdgeClient(dialPlain(t, c.members[0].addresses().GRPC))
	var header metadata.MD
	_, err := client.Exchange(t.Context(), &tkcoordv1.ExchangeRequest{EdgeId: "e", Incarnation: 1, Seq: 1}, grpc.Header(&header))
	if hint := header.Get(reason.LeaderHeader); err != nil || len(hint) > 0 {
		t.Errorf("an exchange gets the hint %q and %v, want neither", hint, err)
	}
	stream, err := client.Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "e"})
	if err != nil {
		t.Fatal(err)
	}
	if update, err := stream.Recv(); err != nil || update.GetLeader().GetAddress() != "" {
		t.Errorf("a watch gets %v, %v; want no address", update, err)
	}
}
