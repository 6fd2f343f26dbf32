package server_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

func TestDigestsOfALargeStateAreRarer(t *testing.T) {
	var windows []string
	for i := range 7 {
		windows = append(windows, fmt.Sprintf("w%d: {limit: %d, period: %dh}", i, 10+i, 1+i))
	}
	policies := "version: 2\npolicies:\n  api: {limit: 1000, period: month, windows: {" + strings.Join(windows, ", ") + "}}\n"
	synctest.Test(t, func(t *testing.T) {
		node := testcluster.NewCluster(t, policies, testcluster.WithNodes(1)).Leader().Server().Node()
		propose := func(c fsm.Command) (index uint64) {
			applied, err := node.Propose(t.Context(), c)
			if err != nil || applied.Err != nil {
				t.Fatal(err, applied.Err)
			}
			return applied.Index
		}
		// digestsIn counts the digests of a busy node during the given minutes.
		digestsIn := func(minutes int) (digests int) {
			first, last := propose(fsm.Sweep{}), uint64(0)
			for range 2 * minutes {
				last = propose(fsm.NewCheck("api", 1, "k"))
				time.Sleep(30 * time.Second)
			}
			for index := first; index <= last; index++ {
				if _, ok := node.Replica().DigestAt(index); ok {
					digests++
				}
			}
			return digests
		}
		if n := digestsIn(8); n < 7 {
			t.Errorf("a small state was hashed %d times in 8 minutes", n)
		}
		// Each record counts with the room for its key in eight windows, so few of them make a large state.
		for n, used := 0, int64(0); used < 256<<20; used, _ = node.Replica().StateBytes() {
			set := &fsm.SetKeys{Policy: "api"}
			for range 1000 {
				n++
				change := fsm.KeyChange{Key: fmt.Sprintf("%0100d", n), Fields: fsm.FieldNote, Record: fsm.KeyRecord{Note: "n"}}
				set.Changes = append(set.Changes, change)
			}
			propose(set)
		}
		if n := digestsIn(8); n < 1 || n > 2 {
			t.Errorf("a state of 256 MiB was hashed %d times in 8 minutes, want every four minutes", n)
		}
	})
}
