// Package rafttest holds what the tests of transport and its sub-packages share. Its main part is
// [Cluster], a cluster of hashicorp/raft nodes without disks or a network.
package rafttest

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/hashicorp/raft"
	"go.uber.org/goleak"
)

// Main is the TestMain of packages whose tests start clusters. Such tests mostly wait, so Main runs
// more of them in parallel than there are processors. Afterwards it checks for leaked goroutines,
// except for those of libraries that end by themselves or with the process.
func Main(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "12")
	if testing.Short() { // short runs use the race detector
		_ = flag.Set("test.parallel", "6")
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"),
		goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).handleIndirectPing.func2"),
		goleak.IgnoreAnyFunction("go.etcd.io/bbolt.(*DB).freepages.func2"), // left by opening a damaged log
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*inmemPipeline).decodeResponses"),
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*Raft).leaderLoop.func2"), // a transfer that timed out
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*Raft).leadershipTransfer"),
		// Raft leaves some futures unresolved.
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*deferError).Error"))
}

// PollUntil waits for cond to hold. It is for tests with real raft nodes; where
// time can be virtual, testing/synctest is better.
func PollUntil(t testing.TB, what string, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(10 * time.Second); !cond(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("not within 10 s: %s", what)
		}
	}
}

// QuickGossip returns memberlist settings that detect a dead node within about a second.
func QuickGossip() *memberlist.Config {
	c := memberlist.DefaultLocalConfig()
	c.ProbeInterval, c.ProbeTimeout = 100*time.Millisecond, 50*time.Millisecond
	c.SuspicionMult, c.SuspicionMaxTimeoutMult = 2, 2
	c.GossipInterval = 10 * time.Millisecond
	c.PushPullInterval = time.Second
	c.GossipToTheDeadTime = 5 * time.Second
	c.TCPTimeout = 500 * time.Millisecond
	return c
}

// PatientGossip is like QuickGossip, but takes a minute to declare a node dead. It is for tests that
// need no such declaration, and that would fail if a stalled node were taken for dead.
func PatientGossip() *memberlist.Config {
	c := QuickGossip()
	c.SuspicionMult = int(time.Minute / c.ProbeInterval)
	return c
}

// A FutureFunc is a raft.Future whose result is that of a function.
type FutureFunc func() error

// Error implements raft.Future.
func (f FutureFunc) Error() error { return f() }

// Entries returns the commands with the indexes from to to, inclusive. The data of each is
// "index/term".
func Entries(from, to, term uint64) []*raft.Log {
	var es []*raft.Log
	for i := from; i <= to; i++ {
		es = append(es, &raft.Log{Index: i, Term: term, Data: fmt.Appendf(nil, "%d/%d", i, term)})
	}
	return es
}

// DamageEntry flips a bit in the term of an entry, and closes log. log must be the store below the
// checksums.
func DamageEntry(t testing.TB, log interface {
	raft.LogStore
	io.Closer
}, index uint64,
) {
	t.Helper()
	last, err := log.LastIndex()
	var entries []*raft.Log
	for i := index; i <= last; i++ {
		entries = append(entries, new(raft.Log))
		err = errors.Join(err, log.GetLog(i, entries[i-index]))
	}
	entries[0].Term ^= 1
	if err := errors.Join(err, log.DeleteRange(index, last), log.StoreLogs(entries), log.Close()); err != nil {
		t.Fatal(err)
	}
}

// ParseConfiguration reads a list of servers such as "a@addr1 b (c@addr3)". The address is
// optional, and servers in parentheses have no vote.
func ParseConfiguration(text string) (conf raft.Configuration) {
	for f := range strings.FieldsSeq(text) {
		s := raft.Server{}
		if strings.HasPrefix(f, "(") {
			s.Suffrage = raft.Nonvoter
		}
		id, at, _ := strings.Cut(strings.Trim(f, "()"), "@")
		s.ID, s.Address = raft.ServerID(id), raft.ServerAddress(at)
		conf.Servers = append(conf.Servers, s)
	}
	return conf
}

// FormatConfiguration returns the sorted ids of the servers, with non-voters in parentheses.
func FormatConfiguration(conf raft.Configuration) string {
	var ids []string
	for _, s := range conf.Servers {
		id := string(s.ID)
		if s.Suffrage != raft.Voter {
			id = "(" + id + ")"
		}
		ids = append(ids, id)
	}
	slices.SortFunc(ids, func(a, b string) int { return strings.Compare(strings.Trim(a, "()"), strings.Trim(b, "()")) })
	return strings.Join(ids, " ")
}
