package transport

import (
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// A restarted node is not ready until it has applied the entries that the leader had when the node
// started, regardless of Raft's commit index.
func TestNodeReadyOnceCurrent(t *testing.T) {
	t.Parallel() // it mostly waits
	c := newTestNodes(t, 3, nil)
	l := c.ready()
	n := c.followers(l)[0]
	n.halt()
	for range 100 {
		c.must(fsm.Digest{})
	}
	held := l.replica.applied.Load()
	n.start()
	for end := time.Now().Add(time.Minute); n.CheckJoined() != nil; time.Sleep(100 * time.Microsecond) {
		if time.Now().After(end) {
			t.Fatalf("not ready: %v", n.CheckJoined())
		}
	}
	if got := n.replica.applied.Load(); got < held {
		t.Errorf("ready with entry %d, the leader held %d when it started", got, held)
	}
}
