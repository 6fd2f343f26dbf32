package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// One command bootstraps a cluster, and repeating that command later is harmless.
func TestInit(t *testing.T) {
	t.Parallel() // it mostly waits
	nodes := []*realNode{newNode(t, "a", "e2e").start(), newNode(t, "b", "e2e").start(), newNode(t, "c", "e2e").start()}
	t.Cleanup(func() { stopAll(nodes) })
	var at []string
	for _, n := range nodes {
		at = append(at, n.cfg.GRPCAddress)
	}
	limits := fileOf(t, "limits.yaml", "limiters:\n  api: {strategy: gcra, limit: 5, period: 1s, brust: 5}\n")
	tkcoord(t, "init", at[0], at[1], at[0]).wants(t, exitUsage, `.*`+at[0]+` is named twice: name each node once.*\n`)
	if r := tkcoord(t, "status", "--addr", at[0]); !strings.Contains(r.stdout,
		"! node a: it is in no cluster yet; if these nodes have had a cluster, restore its backup") {
		t.Errorf("before init, status says\n%s", r.stdout)
	}
	tkcoord(t, "key", "get", "api", "k", "--addr", at[0], "--timeout", "3s").wants(t, exitFailed,
		`tkcoord: key get: .*(it is in no cluster yet \(if these nodes|no answer in 3s).*\n`)
	tkcoord(t, append([]string{"init", "--policies", limits, "--strict-policies"}, at...)...).wants(t, exitFailed,
		`(?s).*did you mean burst\?.*`)
	// The failed attempt created no cluster, so the same nodes can still be bootstrapped. They did
	// not know of each other before.
	first := tkcoord(t, append([]string{"init", "--policies", limits}, at...)...)
	first.wants(t, exitDone, `warning: .*did you mean burst\?.*\n`)
	if !strings.HasPrefix(first.stdout, "initialized cluster ") || !strings.HasSuffix(first.stdout, " of a, b, c\n") {
		t.Fatalf("init said %q", first.stdout)
	}
	if r := tkcoord(t, "status", "--addr", strings.Join(at, ",")); strings.Contains(r.stdout, "NOT SERVING") {
		t.Errorf("right after init:\n%s", r.stdout)
	}
	// Every node serves the initial policies from its first response on.
	for _, n := range nodes {
		within(t, n.cfg.Node.ID+" answers", func() bool {
			_, err := throttlekitv1.NewRateLimiterClient(dialPlain(t, n.cfg.GRPCAddress)).Check(t.Context(),
				&throttlekitv1.CheckRequest{Policy: "api", Key: "k"})
			if err != nil && status.Code(err) != codes.Unavailable {
				t.Fatalf("%s: %v; want an answer, or Unavailable until there is one", n.cfg.Node.ID, err)
			}
			return err == nil
		})
	}
	for _, some := range [][]string{at, at[1:], at[2:]} {
		again := tkcoord(t, append([]string{"init"}, some...)...)
		again.wants(t, exitDone, "")
		if id := strings.Fields(first.stdout)[2]; !strings.HasPrefix(again.stdout, "nothing to do: cluster "+id+" of ") ||
			!strings.HasSuffix(again.stdout, " is already initialized\n") {
			t.Errorf("init %v said %q", some, again.stdout)
		}
	}
	// A new, empty node does not lead to a second cluster, whichever node receives the command.
	d := newNode(t, "d", "e2e", nodes[0]).start()
	nodes = append(nodes, d)
	within(t, "the new node is added", func() bool { return d.Node().CheckJoined() == nil })
	alone := newNode(t, "e", "e2e").start()
	nodes = append(nodes, alone)
	tkcoord(t, "init", alone.cfg.GRPCAddress, at[0]).wants(t, exitFailed,
		`tkcoord: init: no cluster was bootstrapped: .*\(node a\) refuses: it belongs to cluster [0-9a-f]+, which adds `+
			`new nodes by itself.*\n`)
}

// init waits for an unreachable node, and then names it in its error. The other nodes can still be
// bootstrapped afterwards.
func TestInitWithoutOne(t *testing.T) {
	t.Parallel() // it mostly waits
	nodes := []*realNode{newNode(t, "a", "e2e").start(), newNode(t, "b", "e2e").start()}
	t.Cleanup(func() { stopAll(nodes) })
	a, b := nodes[0].cfg.GRPCAddress, nodes[1].cfg.GRPCAddress
	// The node responds only shortly before the command's deadline, which a busy machine may miss. On
	// such a machine, the other node may also miss the second that it has for its response.
	var refused result
	within(t, "both nodes respond in time", func() bool {
		refused = tkcoord(t, "init", a, b, "127.0.0.1:1", "--timeout", "6s")
		return !strings.Contains(refused.stderr, "no answer in") && !strings.Contains(refused.stderr, "deadline exceeded")
	})
	refused.wants(t, exitFailed,
		`tkcoord: init: no cluster was bootstrapped: 127.0.0.1:1 does not answer \(connection refused\): start the node `+
			`there, or leave it out.*\n`)
	tkcoord(t, "init", a, b).wants(t, exitDone, "")
}

// After the deadline of --until, init succeeds for an existing cluster and never creates one.
func TestInitUntil(t *testing.T) {
	t.Parallel()
	n := newNode(t, "a", "e2e").start()
	t.Cleanup(func() { stopAll([]*realNode{n}) })
	at, now := n.cfg.GRPCAddress, time.Now().UTC()
	past := now.AddDate(0, 0, -1).Format(time.DateOnly)
	tkcoord(t, "init", at, "--until", "").wants(t, exitUsage, `(?s).*--until: got "", want a date.*`)
	tkcoord(t, "init", at, "--until", now.AddDate(0, 0, 9).Format(time.DateOnly)).wants(t, exitUsage, `(?s).*within the next 7 days.*`)
	tkcoord(t, "init", at, "--until", past).wants(t, exitFailed, `.*the nodes are empty.*snapshot restore.*\n`)
	gone := refusing(t)
	tkcoord(t, "init", at, gone, "--until", past).wants(t, exitFailed, `.*cannot tell whether the cluster exists.*\n`)
	first := tkcoord(t, "init", at, "--until", now.Add(time.Hour).Format(time.RFC3339))
	again := tkcoord(t, "init", gone, at, "--until", past)
	again.wants(t, exitDone, "")
	if !strings.HasPrefix(first.stdout, "initialized cluster ") || !strings.HasSuffix(again.stdout, " of a is already initialized\n") {
		t.Errorf("init said %q before the deadline, and %q after it", first.stdout, again.stdout)
	}
	if end, err := parseBootstrapDeadline("2026-03-01", now); err != nil || end.Format(time.RFC3339) != "2026-03-02T00:00:00Z" {
		t.Errorf("a date ends at %v, %v; want the following midnight", end, err)
	}
}
