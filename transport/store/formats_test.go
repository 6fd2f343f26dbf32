package store

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
)

// TestStoresOfAnotherVersion: a log or a snapshot that this version does not read is
// refused at start, by name, and not by a replica that halts later.
func TestStoresOfAnotherVersion(t *testing.T) {
	for _, tc := range []struct {
		format fsm.Format
		want   error
		says   string
	}{
		{1, fsm.ErrOldFormat, "tkcoord policy get"},
		{fsm.NewestFormat + 1, fsm.ErrNewFormat, "upgrade this node"},
		{fsm.NewestFormat, nil, ""},
	} {
		c := DefaultConfig(t.TempDir(), 250*time.Millisecond)
		s, err := Open(c)
		if err != nil {
			t.Fatal(err)
		}
		entry := new(fsm.Batch).Finish(1, 1)
		entry[0] = byte(tc.format)
		body := entry[:len(entry)-4]
		binary.LittleEndian.PutUint32(entry[len(body):], crc32.Checksum(body, crc32.MakeTable(crc32.Castagnoli)))
		log := []*raft.Log{{Index: 1, Term: 1, Type: raft.LogCommand, Data: entry}, {Index: 2, Term: 1, Type: raft.LogNoop}}
		if err := errors.Join(s.Log.StoreLogs(log), s.Close()); err != nil {
			t.Fatal(err)
		}
		s, err = Open(c)
		if !errors.Is(err, tc.want) || err != nil && !strings.Contains(err.Error(), tc.says) {
			t.Errorf("log format %d: %v, want %q", tc.format, err, tc.says)
		}
		if err == nil {
			err = s.Close()
		}
		if tc.want == nil && err != nil {
			t.Error(err)
		}
	}
}
