package cli

import (
	"strings"
	"testing"
	"time"
)

func TestMemberTransfer(t *testing.T) {
	c := startCluster(t, 3)
	if r := c.on("operator", "member", "transfer"); r.stdout != "leader: n2 at "+c.nodes[1].addr+", term 4\n" {
		t.Errorf("got %q, %q", r.stdout, r.stderr)
	}
	c.golden(c.on("operator", "member", "transfer", "n3", "-o", "json"), "member-transfer.json")
	c.nodes[2].omitsNewLeader = true
	if r := c.on("operator", "member", "transfer"); r.stdout != "leader: n1 at "+c.nodes[0].addr+", term 3\n" {
		t.Errorf("got %q, %q", r.stdout, r.stderr)
	}
	c.on("operator", "member", "transfer", "n9").wants(t, exitFailed, `tkcoord: operator member transfer: node "n9": no such member\n`)
}

// The command allows for a leader with a slow disk, and succeeds only if the requested node leads.
func TestMemberTransferReportsOutcome(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 3)
	first := c.nodes[0]
	first.omitsNewLeader = true
	var allowed time.Duration
	first.afterTransfer = func(timeout time.Duration) { allowed, c.leader = timeout, 0 }
	r := tkcoord(t, "operator", "member", "transfer", "n1", "--addr", first.addr)
	c.mu.Lock()
	if r.stderr != "" || allowed < 10*time.Second {
		t.Errorf("the command allowed %v, want more than three writes of 3 s; it said %q", allowed, r.stderr)
	}
	c.mu.Unlock()
	for leader, want := range map[int]string{2: "but node n3 leads now", -1: "but no new leader is known"} {
		c.mu.Lock()
		c.leader, first.afterTransfer = 0, func(time.Duration) { c.leader = leader }
		c.mu.Unlock()
		tkcoord(t, "operator", "member", "transfer", "n2", "--addr", first.addr, "--timeout", "2s").wants(t, exitFailed, ".*"+want+".*\n")
	}
}

func TestMemberRemove(t *testing.T) {
	c := startCluster(t, 4)
	addr := c.nodes[0].addr
	prompt := `n3 is a voter. Now 1 of 3 voters may fail; without n3, none of 2 voters may fail. Remove it\? \[y/N\] `
	tests := []struct {
		name, stdin, args string
		code              int
		stderr            string
	}{
		{"unknown", "y\n", "n9", exitFailed, `tkcoord: operator member remove: node "n9": no such member\n`},
		{"not confirmed", "no\n", "n3", exitFailed,
			prompt + `tkcoord: operator member remove: not confirmed: nothing was changed\n`},
		{"nobody there", "", "n3", exitFailed, prompt + `\ntkcoord: operator member remove: not confirmed: .*\n`},
		{"no vote", "y\n", "n4", exitDone, `n4 is not a voter. Remove it\? \[y/N\] `},
		{"confirmed", "y\n", "n3", exitDone, prompt},
		{"without asking", "", "n2 --yes", exitDone, ""},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			args := append(strings.Fields("operator member remove --addr "+addr), strings.Fields(tt.args)...)
			r := tkcoordStdin(t, terminal{strings.NewReader(tt.stdin)}, args...)
			r.wants(t, tt.code, tt.stderr)
			if node := strings.Fields(tt.args)[0]; tt.code == exitDone && r.stdout != "removed "+node+"\n" {
				t.Errorf("got %q", r.stdout)
			}
		})
	}
}

// While a node's disk is being replaced, two servers have that node's name.
func TestMemberAmbiguous(t *testing.T) {
	c := startCluster(t, 3)
	c.on("operator", "member", "safe", "n2").wants(t, exitDone, "")
	c.set(func() { c.twice = "n3" })
	r := c.on("operator", "member", "safe", "n2")
	r.wants(t, exitNo, "")
	if want := "not now: n3 does not vote yet\n"; r.stdout != want {
		t.Errorf("got %q, want %q", r.stdout, want)
	}
	c.golden(c.on("status"), "status-replaced")
	remove := func(name string) result {
		return tkcoordStdin(t, terminal{strings.NewReader("y\n")}, "operator", "member", "remove", "--addr", c.nodes[0].addr, name)
	}
	remove("n3").wants(t, exitFailed,
		`tkcoord: operator member remove: several servers are named "n3": n3/3 \(voter\), n3/0 \(replaced\) `+
			`\(name one of them by its id\)\n`)
	remove("n3/0").wants(t, exitFailed,
		`n3/0 was replaced, and is removed automatically when the new server becomes a voter. Remove it\? \[y/N\] .*no such member\n`)
}

func TestDigest(t *testing.T) {
	c := startCluster(t, 3)
	r := c.on("operator", "digest")
	r.wants(t, exitDone, "")
	c.golden(r, "digest")
	c.set(func() { c.odd = 1 })
	r = c.on("operator", "digest", "-o", "json")
	r.wants(t, exitFailed, `tkcoord: operator digest: the replicas differ at index 1 \(tkcoord status shows the alarm\)\n`)
	c.golden(r, "digest-odd.json")
	c.set(func() { c.hashesSlowly = true })
	c.on("operator", "digest").wants(t, exitFailed, `tkcoord: operator digest: no node has reported a digest, so nothing was compared .*\n`)
}
