package store

import (
	"testing"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
)

// Sizes agrees with the entries of the log after any appends, deletions and restarts.
func TestSizes(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		file := raft.NewInmemStore()
		var log sizedLog
		restart := func(t *rapid.T) {
			sizes, err := measureLog(file)
			if err != nil {
				t.Fatal(err)
			}
			log = sizedLog{file, sizes}
		}
		restart(t)
		between := func(after, last uint64) (size int64) {
			for i := after + 1; i <= last; i++ {
				var l raft.Log
				if file.GetLog(i, &l) == nil {
					size += entrySize(&l)
				}
			}
			return size
		}
		bounds := func() (first, last uint64) {
			first, _ = file.FirstIndex()
			last, _ = file.LastIndex()
			return first, last
		}
		t.Repeat(map[string]func(*rapid.T){
			"restart": restart,
			"append": func(t *rapid.T) {
				_, last := bounds()
				if last == 0 {
					last = rapid.Uint64Range(0, 20).Draw(t, "snapshot")
				}
				_ = log.StoreLog(&raft.Log{Index: last + 1, Data: make([]byte, rapid.IntRange(0, 100).Draw(t, "size"))})
			},
			"delete": func(t *rapid.T) {
				first, last := bounds()
				if last == 0 {
					t.Skip("the log is empty")
				}
				at := rapid.Uint64Range(first, last).Draw(t, "at")
				if rapid.Bool().Draw(t, "prefix") {
					_ = log.DeleteRange(first, at)
				} else {
					_ = log.DeleteRange(at, last)
				}
			},
			"": func(t *rapid.T) {
				after, last := rapid.Uint64Range(0, 40).Draw(t, "after"), rapid.Uint64Range(0, 40).Draw(t, "last")
				if got, want := log.sizes.Between(after, last), between(after, last); got != want {
					t.Fatalf("Between(%d, %d) = %d, want %d", after, last, got, want)
				}
				size := rapid.Int64Range(0, 500).Draw(t, "limit")
				cut := log.sizes.Cut(last, size)
				if between(cut, last) > size || between(0, cut) > 0 && between(cut-1, last) <= size {
					t.Fatalf("Cut(%d, %d) = %d, which leaves %d bytes", last, size, cut, between(cut, last))
				}
			},
		})
	})
}
