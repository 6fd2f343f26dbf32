package transport

import (
	"flag"
	"testing"

	"go.uber.org/goleak"
)

// Tests of whole nodes mostly wait, so many run beside each other. What they leave
// behind is looked for at the end, but for what ends by itself or with the process.
func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "12")
	if testing.Short() { // with the race detector
		_ = flag.Set("test.parallel", "6")
	}
	goleak.VerifyTestMain(m,
		goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"),
		goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).handleIndirectPing.func2"),
		goleak.IgnoreAnyFunction("go.etcd.io/bbolt.(*DB).freepages.func2"), // of a damaged log, with which a process ends
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*inmemPipeline).decodeResponses"),
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*Raft).leaderLoop.func2"), // a transfer that timed out
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*Raft).leadershipTransfer"),
		goleak.IgnoreAnyFunction("github.com/hashicorp/raft.(*deferError).Error")) // raft leaves some futures without an answer
}
