package cli

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/store"
)

// appendHaltingEntry appends an entry that no replica can apply to the logs of stopped nodes, as if
// their last leader had replicated it, and returns its index.
func appendHaltingEntry(t *testing.T, dirs []string) uint64 {
	t.Helper()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	type nodeLog struct {
		raft.LogStore
		last raft.Log
	}
	var logs []nodeLog
	for _, dir := range dirs {
		stores, err := store.Open(store.DefaultConfig(filepath.Join(dir, "raft"), time.Hour))
		must(err)
		defer func() { must(stores.Close()) }()
		l := nodeLog{LogStore: stores.Log}
		last, err := l.LastIndex()
		must(errors.Join(err, l.GetLog(last, &l.last)))
		logs = append(logs, l)
	}
	leader := slices.MaxFunc(logs, func(a, b nodeLog) int {
		return cmp.Or(cmp.Compare(a.last.Term, b.last.Term), cmp.Compare(a.last.Index, b.last.Index))
	})
	first, err := leader.FirstIndex()
	must(err)
	var entries []*raft.Log
	for i := first; i <= leader.last.Index; i++ {
		entries = append(entries, new(raft.Log))
		must(leader.GetLog(i, entries[len(entries)-1]))
	}
	var unknownCommand fsm.Batch
	unknownCommand.AddEncoded([]byte{200})
	halting := &raft.Log{Index: leader.last.Index + 1, Term: leader.last.Term, Data: unknownCommand.Finish(1, 1)}
	for _, l := range logs {
		must(errors.Join(l.DeleteRange(first, l.last.Index), l.StoreLogs(append(entries, halting))))
	}
	return halting.Index
}

// An entry halts the nodes of a cluster. They name it, recover stops before it, and the new cluster
// does not grant again what the old one has granted.
func TestRecoverBeforeAHaltingEntry(t *testing.T) {
	t.Parallel()
	names := []string{"a"}
	if *long {
		names = []string{"a", "b", "c"}
	}
	c := startChildren(t, names, recoveredPolicies())
	check := func(policy string, cost int) result {
		return tkcoord(t, "check", policy, "k", "--cost", fmt.Sprint(cost), "--addr", strings.Join(c.addresses(), ","),
			"--timeout", testTimeout.String(), "--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key)
	}
	check("scarce", scarceLimit).wants(t, exitDone, "")
	var dirs []string
	for _, n := range c.nodes {
		n.kill()
		dirs = append(dirs, filepath.Join(c.dir, n.name))
	}
	index := appendHaltingEntry(t, dirs)
	for _, n := range c.nodes {
		n.run()
	}
	halted := -1
	within(t, "a node halts", func() bool {
		halted = slices.IndexFunc(c.nodes, (*child).gone)
		return halted >= 0
	})
	for _, n := range c.nodes {
		n.kill()
	}
	said := c.nodes[halted].out.String()
	if !strings.Contains(said, fmt.Sprintf("entry %d:", index)) || !strings.Contains(said, fmt.Sprint("recover --stop-before ", index)) {
		t.Fatalf("the node does not name entry %d and the remedy:\n%s", index, said)
	}

	recoverNode := func(args ...string) result {
		args = append(args, "--data", dirs[halted], "--replaces-generation", "1", "--choose", "safety", "--yes")
		return tkcoord(t, append([]string{"operator", "recover"}, args...)...)
	}
	recoverNode().wants(t, exitFailed, fmt.Sprintf(`.*entry %d: .*--stop-before %[1]d .*\n`, index))
	recoverNode("--stop-before", "0").wants(t, exitUsage, `(?s).*--stop-before: got 0.*`)
	recoverNode("--stop-before", fmt.Sprint(index-1)).wants(t, exitFailed, `.*does not halt.*nothing was changed.*\n`)
	recoverNode("--stop-before", fmt.Sprint(index+1000)).wants(t, exitFailed, fmt.Sprintf(`.*--stop-before %d .*\n`, index))
	r := recoverNode("--stop-before", fmt.Sprint(index))
	r.wants(t, exitDone, "")
	if !strings.Contains(r.stdout, fmt.Sprintf("entries %d to ", index)) {
		t.Errorf("recover does not say what it discards:\n%s", r.stdout)
	}

	for i, n := range c.nodes {
		if i != halted {
			if err := os.RemoveAll(dirs[i]); err != nil {
				t.Fatal(err)
			}
		}
		n.start()
	}
	c.waitReady(t)
	within(t, "a short window serves again", func() bool { return check("tight", 1).code == exitDone })
	for _, policy := range []string{"scarce", "ample"} { // the discarded entries may have granted any key
		if r := check(policy, 1); r.code != exitNo {
			t.Errorf("policy %s in the window of the recovery: %+v, want a denial", policy, r)
		}
	}
}
