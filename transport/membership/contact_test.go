package membership

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

func TestContact(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newContactTracker(slog.New(slog.DiscardHandler))
		tell := func(data any) {
			if c.observe(&raft.Observation{Data: data}) {
				t.Errorf("%T is passed on", data)
			}
		}
		want := func(lost time.Duration) {
			t.Helper()
			if got := c.unreachableFor("a"); got != lost {
				t.Errorf("lostFor(a) = %v, want %v", got, lost)
			}
		}
		want(0)
		lastContact := time.Now()
		for range 4 { // since the first of them
			time.Sleep(failureTTL / 2)
			tell(raft.FailedHeartbeatObservation{PeerID: "a", LastContact: lastContact})
			want(time.Since(lastContact))
		}
		want(2 * failureTTL)
		tell(raft.ResumedHeartbeatObservation{PeerID: "a"})
		want(0)
		for _, removed := range []bool{true, false} {
			tell(raft.FailedHeartbeatObservation{PeerID: "a", LastContact: time.Now()})
			want(1)
			tell(raft.PeerObservation{Peer: raft.Server{ID: "a"}, Removed: removed})
			want(0)
		}
		// A server was removed and added again, and then a heartbeat from before the removal fails.
		// Raft reports no success afterwards, because no heartbeat to the new peer has failed.
		tell(raft.FailedHeartbeatObservation{PeerID: "a", LastContact: lastContact})
		want(time.Since(lastContact))
		time.Sleep(failureTTL + 1)
		want(0)
		later := time.Now()
		tell(raft.FailedHeartbeatObservation{PeerID: "a", LastContact: later})
		time.Sleep(time.Second)
		want(time.Second)
	})
}

// An outage of an hour is logged at its start, every ten minutes, and at its end. A single missed
// heartbeat is not logged.
func TestContactLogsOutages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		c := newContactTracker(slog.New(slog.NewTextHandler(&log, nil)))
		outageFor := func(d time.Duration) {
			lastContact := time.Now()
			for time.Since(lastContact) < d {
				time.Sleep(125 * time.Millisecond)
				c.observe(&raft.Observation{Data: raft.FailedHeartbeatObservation{PeerID: "a", LastContact: lastContact}})
			}
			c.observe(&raft.Observation{Data: raft.ResumedHeartbeatObservation{PeerID: "a"}})
		}
		outageFor(logAfter / 2)
		if log.Len() != 0 {
			t.Errorf("after half a second: %s", log.String())
		}
		outageFor(time.Hour)
		if gone, back := strings.Count(log.String(), "does not answer"),
			strings.Count(log.String(), "answers again"); gone != 6 || back != 1 {
			t.Errorf("after an hour it logged %d times that a peer is unreachable and %d times that it is back, want 6 and 1:\n%s",
				gone, back, log.String())
		}
	})
}
