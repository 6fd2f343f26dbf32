package transport

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// fullReplica returns a replica whose keys take most of a small maximum state size, and a function that applies a command. rewrite is a
// command that changes all keys.
func fullReplica() (r *Replica, apply func(fsm.Command) (index uint64), rewrite fsm.Command) {
	r, _ = newTestReplica()
	index := uint64(0)
	apply = func(c fsm.Command) uint64 {
		var b fsm.Batch
		b.Add(c)
		index++
		r.Apply(&raft.Log{Index: index, Data: b.Finish(1, 1)})
		return index
	}
	settings, large := fsm.DefaultSettings(), testPolicy
	settings.MaxStateBytes, large.MaxKeys = 2<<20, 4000
	keys := make([]string, large.MaxKeys)
	for i := range keys {
		keys[i] = fmt.Sprint("key ", i)
	}
	apply(fsm.Bootstrap{ClusterID: "c", Settings: settings, Policies: []policy.Policy{large}})
	for first := 0; first < len(keys); first += 1000 {
		apply(fsm.NewCheck(large.Name, 1, keys[first:first+1000]...))
	}
	return r, apply, fsm.NewCheck(large.Name, 1, keys...)
}

func TestViewWaitsWhileAnotherOneKeepsACopyOfTheState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, apply, rewrite := fullReplica()
		view := r.Freeze()
		apply(rewrite)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := r.AwaitRoomForView(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, want to wait for the open view", err)
		}
		time.AfterFunc(time.Second, func() { r.Release(view) })
		if err := r.AwaitRoomForView(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// A replica that replays its log must not keep one copy of the state for each digest in that log.
func TestReplayedDigestsDoNotPileUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, apply, rewrite := fullReplica()
		first, withoutChanges := apply(fsm.Digest{}), apply(fsm.Digest{})
		apply(rewrite)
		afterChanges := apply(fsm.Digest{})
		r.Close()
		for index, want := range map[uint64]bool{first: true, withoutChanges: true, afterChanges: false} {
			if _, got := r.DigestAt(index); got != want {
				t.Errorf("whether the digest of entry %d was computed: got %v, want %v", index, got, want)
			}
		}
	})
}
