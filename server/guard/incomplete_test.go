package guard

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func testFrame(kind, flags byte, id uint32, payload []byte) []byte {
	header := []byte{byte(len(payload) >> 16), byte(len(payload) >> 8), byte(len(payload)), kind, flags}
	return append(binary.BigEndian.AppendUint32(header, id), payload...)
}

func testMessage(size int) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(size)), make([]byte, size)...)
}

func TestIncompleteRequests(t *testing.T) {
	large := testMessage(3 * chargeUnit)
	open := func(id uint32) []byte { return testFrame(frameHeaders, flagEndHeaders, id, []byte("hpack")) }
	begun := func(id uint32) []byte { return append(open(id), testFrame(frameData, 0, id, large[:chargeUnit])...) }
	for _, c := range []struct {
		name   string
		frames [][]byte
		units  int
	}{
		{"interleaved", [][]byte{begun(1), begun(3), testFrame(frameData, 0, 1, large[chargeUnit:2*chargeUnit])}, 3},
		{"completed", [][]byte{begun(1), begun(3), testFrame(frameData, 0, 1, large[chargeUnit:])}, 1},
		{"a stream of messages", [][]byte{
			open(1), testFrame(frameData, 0, 1, slices.Concat(testMessage(0), large, large[:chargeUnit])),
		}, 1},
		{"ended early", [][]byte{begun(1), testFrame(frameData, flagEndStream, 1, nil)}, 0},
		{"data after a reset", [][]byte{begun(1), testFrame(frameResetStream, 0, 1, make([]byte, 4)), begun(1)[len(open(1)):]}, 0},
		{"padding", [][]byte{open(1), testFrame(frameData, flagPadded, 1, large)}, 3},
	} {
		for _, readSize := range []int{1, 7, 1 << 20} {
			charged := 0
			r := newIncompleteRequests(func() bool { return false }, func(n int) error {
				charged += n
				return nil
			})
			for piece := range slices.Chunk(append(make([]byte, clientPrefaceLen), slices.Concat(c.frames...)...), readSize) {
				if err := r.advance(piece); err != nil {
					t.Fatal(err)
				}
			}
			if charged != c.units*chargeUnit {
				t.Errorf("%s, in reads of %d bytes: %d bytes are charged, want %d units", c.name, readSize, charged, c.units)
			}
			r.reset(1)
			r.close()
			if charged != 0 {
				t.Errorf("%s: %d bytes are charged after close", c.name, charged)
			}
		}
	}
	full := errors.New("full")
	r := newIncompleteRequests(func() bool { return false }, func(int) error { return full })
	if err := r.advance(append(make([]byte, clientPrefaceLen), begun(1)...)); !errors.Is(err, full) {
		t.Errorf("advance = %v, want the error of charge", err)
	}
}

// A connection with too many unread messages is read again once a handler has caught up, and fails if none does.
func TestUnreadMessagesPauseTheirConnection(t *testing.T) {
	for _, catchesUp := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			r := newIncompleteRequests(func() bool { return false }, func(int) error { return errors.New("full") })
			r.countsUnread = func() bool { return true }
			if catchesUp {
				time.AfterFunc(maxUnreadWait/2, func() { r.noteRead(chargeUnit) })
			}
			err := r.advance(slices.Concat(make([]byte, clientPrefaceLen), testFrame(frameHeaders, flagEndHeaders, 1, nil),
				testFrame(frameData, 0, 1, slices.Concat(testMessage(0), testMessage(chargeUnit)))))
			if (err == nil) != catchesUp {
				t.Errorf("advance = %v, and a handler has caught up: %v", err, catchesUp)
			}
		})
	}
}
