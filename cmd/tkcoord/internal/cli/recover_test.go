package cli

import (
	"encoding/json"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
)

// serveAdmin serves the Admin service and returns its address.
func serveAdmin(t *testing.T, admin tkcoordv1.AdminServer) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer()
	tkcoordv1.RegisterAdminServer(s, admin)
	go s.Serve(l)
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

// generationOf returns the generation that a recovery of a stopped node would replace.
func generationOf(t *testing.T, data string) string {
	t.Helper()
	r := tkcoord(t, "operator", "recover", "--data", data, "--dry-run", "--output", "json")
	r.wants(t, exitDone, "")
	var report recoverReport
	if err := json.Unmarshal([]byte(r.stdout), &report); err != nil {
		t.Fatalf("%v: %s", err, r.stdout)
	}
	return fmt.Sprint(report.Replaces)
}

// A recovery names the generation that it replaces, so the same command changes nothing when it runs
// again, before or after the recovered node has started.
func TestRecoveryCannotRunTwice(t *testing.T) {
	t.Parallel()
	c := startChildren(t, []string{"a"}, onePolicy)
	node := c.nodes[0]
	node.kill()
	data := filepath.Join(c.dir, node.name)
	recoverNode := func(args ...string) result {
		return tkcoord(t, append([]string{"operator", "recover", "--data", data, "--choose", "service", "--yes", "--force"}, args...)...)
	}
	wantInOutput(t, recoverNode("--dry-run").stdout, "--replaces-generation 1")
	recoverNode().wants(t, exitUsage, `(?s).*nothing was changed.*add --replaces-generation 1\b.*`)
	recoverNode("--replaces-generation", "2").wants(t, exitFailed, `.*has never had generation 2 .*nothing was changed.*\n`)
	recoverNode("--replaces-generation", "1").wants(t, exitDone, "")
	recovered := generationOf(t, data)
	repeat := func() {
		t.Helper()
		recoverNode("--replaces-generation", "1").
			wants(t, exitFailed, `.*generation 1 has already been replaced: node a has generation `+recovered+` .*nothing was changed.*\n`)
		recoverNode("--replaces-generation", "1", "--stop-before", "3").wants(t, exitFailed, `.*has already been recovered.*\n`)
		if got := generationOf(t, data); got != recovered {
			t.Fatalf("the generation is %s after a repeated recovery, want %s", got, recovered)
		}
	}
	repeat()
	node.start()
	c.waitReady(t)
	node.kill()
	repeat()
	recoverNode("--replaces-generation", recovered).wants(t, exitDone, "")
}

// The status of the cluster is that of its newest generation, whatever the terms of the superseded nodes are.
func TestStatusPrefersTheNewestGeneration(t *testing.T) {
	recovered := &tkcoordv1.StatusResponse{NodeId: "a", Generation: 2, Term: 3}
	superseded := &tkcoordv1.StatusResponse{NodeId: "b", Generation: 1, Term: 9}
	if got := freshestStatus([]statusResult{{res: superseded}, {res: recovered}, {res: superseded}}); got != recovered {
		t.Errorf("got the status of node %s, want that of a", got.NodeId)
	}
}

// Node a, at entry 10 of term 3, is to be recovered. The status of the other nodes may raise an
// objection.
func TestObjections(t *testing.T) {
	m := fsm.New()
	var first fsm.Batch
	first.Add(fsm.Bootstrap{ClusterID: "c0ffee", Settings: fsm.DefaultSettings()})
	if _, err := m.Apply(1, first.Finish(5, 1), false); err != nil {
		t.Fatal(err)
	}
	status := func(change func(*tkcoordv1.StatusResponse)) *tkcoordv1.StatusResponse {
		s := &tkcoordv1.StatusResponse{ClusterId: "c0ffee", Generation: 1, LastIndex: 10, LastTerm: 3}
		change(s)
		return s
	}
	for _, tt := range []struct {
		name   string
		voters string // other than a
		others map[string]*tkcoordv1.StatusResponse
		runs   string // nodes that listen but report no status
		met    uint64 // the later generation that node a has met, or 0
		want   string // in the only objection; "" for none
	}{
		{name: "nobody answers", voters: "b c"},
		{name: "two of five are left, and the other is behind", voters: "b c d e", others: map[string]*tkcoordv1.StatusResponse{
			"b": status(func(s *tkcoordv1.StatusResponse) { s.LastIndex = 9 })}},
		{name: "and it is newer", voters: "b c d e", want: "b has a newer log", others: map[string]*tkcoordv1.StatusResponse{
			"b": status(func(s *tkcoordv1.StatusResponse) { s.LastIndex = 11 })}},
		{name: "a shorter log of a later term is newer", voters: "b c d e", want: "b has a newer log",
			others: map[string]*tkcoordv1.StatusResponse{
				"b": status(func(s *tkcoordv1.StatusResponse) { s.LastIndex, s.LastTerm = 9, 4 })}},
		{name: "there is a leader", voters: "b c d e", want: "has a leader, c", others: map[string]*tkcoordv1.StatusResponse{
			"b": status(func(s *tkcoordv1.StatusResponse) { s.Leader = &tkcoordv1.Leader{NodeId: "c"} })}},
		{name: "it was recovered without a", voters: "b c d e", want: "recovered already", others: map[string]*tkcoordv1.StatusResponse{
			"b": status(func(s *tkcoordv1.StatusResponse) { s.Generation = 2 })}},
		{name: "it was recovered without a, by one of three", voters: "b c", want: "recovered already",
			others: map[string]*tkcoordv1.StatusResponse{
				"b": status(func(s *tkcoordv1.StatusResponse) { s.Generation = 2 })}},
		{name: "a has met the recovered cluster, which is stopped", voters: "b c", met: 2, want: "recovered already"},
		{name: "a has met the recovered cluster, which runs", voters: "b c", met: 2, want: "recovered already",
			others: map[string]*tkcoordv1.StatusResponse{"b": status(func(s *tkcoordv1.StatusResponse) { s.Generation = 2 })}},
		{name: "with a there is a majority", voters: "b c", want: "start it, and they elect a leader",
			others: map[string]*tkcoordv1.StatusResponse{"b": status(func(*tkcoordv1.StatusResponse) {})}},
		{name: "one runs, and its status cannot be read", voters: "b c", runs: "b", want: "add --tls-cert"},
		{name: "one that lost its disk waits to join", voters: "b c", others: map[string]*tkcoordv1.StatusResponse{"b": {}}},
		{name: "another cluster has the address", voters: "b c", others: map[string]*tkcoordv1.StatusResponse{"b": {ClusterId: "d"}}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			left := &transport.OfflineStore{
				Node: "a", Server: "a/1", LastIndex: 10, LastTerm: 3, Machine: m, SupersededBy: tt.met,
				Members: []transport.BackupMember{{ServerID: "a/1", Voter: true}},
			}
			var others []peerState
			for name := range strings.FieldsSeq(tt.voters) {
				o := peerState{name: name, voter: true, res: tt.others[name]}
				o.running = o.res != nil || name == tt.runs
				others = append(others, o)
			}
			got := recoveryObjections(left, 1, others)
			if (len(got) == 0) != (tt.want == "") || len(got) > 0 && (len(got) > 1 || !strings.Contains(got[0], tt.want)) {
				t.Errorf("objections %q, want one with %q", got, tt.want)
			}
		})
	}
}
