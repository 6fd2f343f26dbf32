package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/transport"
)

// A node that cannot start exits with one line that says why and what to change.
func TestStartErrors(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts processes")
	}
	busy, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer busy.Close()
	used := &child{t: t, name: "a", args: []string{"--data", t.TempDir()}}
	used.start()
	defer used.kill()
	secret := fileOf(t, "secret.yaml", "node-id: a\n")
	closed := t.TempDir()
	for path, mode := range map[string]os.FileMode{secret: 0, closed: 0o500} {
		if err := os.Chmod(path, mode); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(func() { _ = os.Chmod(closed, 0o700) })
	tls := func(name, cluster string) string {
		dir := t.TempDir()
		if err := ca.Create(dir, time.Hour); err != nil {
			t.Fatal(err)
		}
		f, err := ca.IssueNode(ca.Request{Dir: dir, Cluster: cluster, Name: name, Validity: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		return " --tls-cert " + f.Cert + " --tls-key " + f.Key + " --tls-ca " + f.CA
	}
	taken := "address already in use (another process is using that port: stop it, or choose another port)"
	denied := "permission denied (give the user that runs the node access to it, or choose another one)"
	broken := t.TempDir()
	if err := errors.Join(os.Mkdir(filepath.Join(broken, "raft"), 0o700),
		os.WriteFile(filepath.Join(broken, "raft", "raft.db"), make([]byte, 1<<16), 0o600)); err != nil {
		t.Fatal(err)
	}
	incomplete := t.TempDir()
	stopped := &child{t: t, name: "a", args: []string{"--data", incomplete}}
	stopped.start()
	stopped.kill()
	if err := os.RemoveAll(filepath.Join(incomplete, "raft")); err != nil {
		t.Fatal(err)
	}
	tests := []struct {
		name string
		args string
		env  string
		code int
		want string
	}{
		{"gRPC port in use", "--grpc " + busy.Addr().String(), "", exitFailed, "listen for gRPC: .*" + taken},
		{"raft port in use", "--raft " + busy.Addr().String(), "", exitFailed, "listen for raft: .*" + taken},
		{"gossip port in use", "--gossip " + busy.Addr().String(), "", exitFailed, "gossip.*" + taken},
		{"HTTP port in use", "--http " + busy.Addr().String(), "", exitFailed, "listen for HTTP: .*" + taken},
		{"address of nobody", "--insecure --grpc 192.0.2.1:7700", "", exitFailed,
			"cannot assign requested address (this machine has no such address"},
		{"directory in use", "--data " + used.args[1], "", exitFailed, "another process runs on this --data directory"},
		{"directory of another node", "--node-id b --data " + used.args[1], "", exitFailed, `belongs to node "a", not to "b"`},
		{"directory is a file", "--data " + secret, "", exitFailed, "not a directory (--data must be a directory)"},
		{"damaged log", "--data " + broken, "", exitFailed, "the log is damaged: .* (if the other nodes serve, clear the data directory"},
		{"lost log", "--data " + incomplete, "", exitFailed, "is incomplete: .* (if it cannot be restored, clear the data directory"},
		{"directory without rights", "--data " + filepath.Join(closed, "a"), asNobody + "=1", exitFailed, "data directory: .*" + denied},
		{"settings without rights", "--config " + secret, asNobody + "=1", exitUsage, secret + ": permission denied"},
		{"key without rights", "--tls-cert " + secret + " --tls-key " + secret + " --tls-ca " + secret, asNobody + "=1",
			exitUsage, "certificate " + secret + " with key .*permission denied"},
		{"certificate of another node", tls("b", "tkcoord"), "", exitUsage,
			"is for b.tkcoord.tkcoord, localhost, and this node needs one for a.tkcoord.tkcoord"},
		{"certificate of another cluster", tls("a", "prod"), "", exitUsage, "this node needs one for a.tkcoord.tkcoord"},
		{"certificate of another authority", tls("a", "tkcoord") + " --tls-ca " + foreignCertificate(t).CA, "",
			exitUsage, "was not issued by an authority in"},
		{"misspelt variable", "", "TKCOORD_NOD_ID=b", exitUsage, "TKCOORD_NOD_ID is not a setting: did you mean TKCOORD_NODE_ID?"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			n := &child{
				t: t, name: "a", args: append([]string{"--data", filepath.Join(t.TempDir(), "new")}, strings.Fields(tt.args)...),
				env: []string{tt.env},
			}
			n.at = map[string]string{}
			for _, listener := range []string{"grpc", "raft", "gossip", "http"} {
				if i := slices.Index(n.args, "--"+listener); i >= 0 {
					n.at[listener] = n.args[i+1] // the last value on the command line applies
				}
			}
			n.run()
			defer n.kill()
			code, out := n.wait(), regexp.MustCompile(`(?m)^time=.* level=INFO .*\n`).ReplaceAllString(n.out.String(), "")
			want := strings.ReplaceAll(regexp.QuoteMeta(tt.want), `\.\*`, ".*")
			if code != tt.code || strings.Count(out, "\n") != 1 || !regexp.MustCompile(`^tkcoord: serve: .*`+want).MatchString(out) {
				t.Errorf("exit code %d, want %d, and it said:\n%s\nwant one line with:\n%s", code, tt.code, out, tt.want)
			}
		})
	}
}

// A node that finds a damaged entry while running gives the same advice as one that finds it at
// startup.
func TestDamagedEntry(t *testing.T) {
	err := explainStartError(fmt.Errorf("apply: %w", &transport.HaltError{Index: 34, Err: errors.New("entry 34: entry is damaged")}))
	if !strings.Contains(err.Error(), "clear the data directory") {
		t.Errorf("got %v, want what helps", err)
	}
}

// The advice follows from the cause of an error, and not from other words in its message.
func TestStartErrorHints(t *testing.T) {
	denied := os.NewSyscallError("bind", syscall.EACCES)
	for _, tt := range []struct {
		name string
		err  error
		want string // the beginning of the hint, or "" for none
	}{
		{"privileged port", fmt.Errorf("gossip: %w", &net.OpError{Op: "listen", Net: "tcp", Err: denied}), "ports below 1024"},
		{"directory named listen", &fs.PathError{Op: "mkdir", Path: "/srv/listen", Err: syscall.EACCES}, "give the user"},
		{"directory named timeout", errors.New("open log: /srv/timeout: input/output error"), ""},
		{"cause that a library has formatted", fmt.Errorf("file resize error: %v", syscall.ENOSPC), "free some space"},
	} {
		hints := hintsOf(explainStartError(tt.err))
		if got := strings.Join(hints, "; "); !strings.HasPrefix(got, tt.want) || (got == "") != (tt.want == "") {
			t.Errorf("%s: the hint is %q, want one that begins with %q", tt.name, got, tt.want)
		}
	}
}

// Only variables that resemble a setting are rejected, because Kubernetes sets variables in a pod
// for nearby services.
func TestUnknownEnvVars(t *testing.T) {
	flags := newServeCommand(&cli{}).Flags()
	tests := []struct {
		variable string
		want     string // the setting that the error suggests, "other", or empty
	}{
		{"TKCOORD_NODE_ID", ""}, {"TKCOORD_CONFIG", ""}, {"TKCOORD_ADDR", ""}, {"HOME", ""},
		{"TKCOORD_NOD_ID", "TKCOORD_NODE_ID"}, {"TKCOORD_NODEID", "TKCOORD_NODE_ID"}, {"TKCOORD_JION", "TKCOORD_JOIN"},
		{"TKCOORD_TRALING_LOG", "TKCOORD_TRAILING_LOGS"}, {"TKCOORD_GRCP_", "other"}, {"TKCOORD_JOINS", "TKCOORD_JOIN"},
		{"TKCOORD_VERSION", "other"}, {"TKCOORD_IMAGE", "other"},
		{"TKCOORD_SERVICE_HOST", ""}, {"TKCOORD_SERVICE_PORT", ""}, {"TKCOORD_SERVICE_PORT_GRPC", ""},
		{"TKCOORD_PORT", ""}, {"TKCOORD_PORT_7700_TCP", ""}, {"TKCOORD_PORT_7700_TCP_ADDR", ""}, {"TKCOORD_HTTP_PORT", ""},
	}
	for _, tt := range tests {
		got := ""
		others, err := unknownEnvVars(flags, []string{tt.variable + "=x"})
		if len(others) > 0 {
			got = "other"
		}
		if err != nil {
			_, got, _ = strings.Cut(strings.TrimSuffix(err.Error(), "?"), "did you mean ")
		}
		if got != tt.want {
			t.Errorf("%s: %q, want %q", tt.variable, got, tt.want)
		}
	}
}
