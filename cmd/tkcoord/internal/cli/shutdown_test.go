package cli

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const onePerHour = `version: 2
policies:
  p: {strategy: fixedWindow, limit: 1000, period: 1h}
`

// A leader that is shut down does not exit before another node leads and grants. Its streams end
// with a status that names the new leader.
func TestGracefulStop(t *testing.T) {
	t.Parallel() // it mostly waits
	var nodes []*realNode
	policies := parse(t, onePerHour)
	for _, id := range []string{"n1", "n2", "n3"} {
		n := newNode(t, id, "e2e", nodes...)
		n.cfg.Node.Heartbeat = steadyHeartbeat
		nodes = append(nodes, n.start())
	}
	t.Cleanup(func() { stopAll(nodes) })
	bootstrapNodes(t, policies, nodes...)
	for _, n := range nodes {
		within(t, "all are ready", func() bool { return n.Node().CheckJoined() == nil })
	}
	i := awaitLeaderIndex(t, nodes)
	lead, others := nodes[i], slices.Delete(slices.Clone(nodes), i, i+1)
	stream, err := tkcoordv1.NewEdgeClient(dialPlain(t, lead.cfg.GRPCAddress)).Watch(t.Context(), &tkcoordv1.WatchRequest{EdgeId: "e"})
	if err != nil {
		t.Fatal(err)
	}
	if first, err := stream.Recv(); err != nil || first.Leader.GetAddress() != lead.cfg.GRPCAddress {
		t.Fatalf("watch: %v, %v; want %s as the leader", first, err, lead.cfg.GRPCAddress)
	}
	lead.quit()
	// From here on the process would free its directory and exit.
	l, ok := lead.Node().Leader()
	if !ok || l.Address == "" || l.Address == lead.cfg.GRPCAddress {
		t.Errorf("at its end the old leader knows of %+v, want the next one", l)
	}
	for err == nil {
		_, err = stream.Recv()
	}
	why, leader := reason.Of(err), reason.Leader(err)
	if status.Code(err) != codes.Unavailable || why != reason.NotServing || leader != l.Address {
		t.Errorf("the stream ended with %v (reason %q, leader %q), want Unavailable and the new leader %s", err, why, leader, l.Address)
	}
	for i, n := range others {
		want := int64(i + 1)
		client := tkcoordv1.NewEdgeClient(dialPlain(t, n.cfg.GRPCAddress))
		var res *tkcoordv1.ExchangeResponse
		within(t, "the others reach the new leader", func() bool {
			res, err = client.Exchange(t.Context(), &tkcoordv1.ExchangeRequest{
				EdgeId: "e", Incarnation: 1, Seq: uint64(want),
				LeaseRequests: []*tkcoordv1.LeaseRequest{{Policy: "p", Key: "k", Need: want, Want: want}},
			})
			return !isLeaderMissed(err)
		})
		if err != nil || res.LeaseResponses[0].Granted != want {
			t.Errorf("an exchange with %s: got %v and %v, want %d granted", n.cfg.Node.ID, res, err, want)
		}
	}
}

// Ctrl-C stops a development cluster, which leaves nothing behind.
func TestDevLeavesNothingBehind(t *testing.T) {
	if testing.Short() {
		t.Skip("starts a process")
	}
	t.Parallel() // it mostly waits
	dir := t.TempDir()
	cmd, out := exec.Command(os.Args[0], "dev", "--base-port", "0"), &output{}
	cmd.Env = append(os.Environ(), asProgram+"=1", "TMPDIR="+dir)
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer cmd.Process.Kill()
	within(t, "the cluster is ready", func() bool { return strings.Contains(out.String(), "\nready 127.0.0.1:") })
	entries, err := os.ReadDir(dir)
	if err != nil || len(entries) != 1 {
		t.Errorf("%v, %v in the temporary directory while it runs, want one", entries, err)
	}
	grpc := regexp.MustCompile(`ready ([^,]+),`).FindStringSubmatch(out.String())[1]
	tkcoord(t, "status", "--addr", grpc).wants(t, exitDone, "")
	tkcoord(t, "check", "login", "k", "--addr", grpc).wants(t, exitDone, "")
	if err := cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil {
		t.Errorf("it ended with %v:\n%s", err, out)
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) != 0 {
		t.Errorf("it left %v, %v", entries, err)
	}
}
