package guard

import (
	"bytes"
	"net"
	"slices"
	"testing"
)

// recordingConn records what is written to it.
type recordingConn struct {
	net.Conn
	written []byte
}

func (c *recordingConn) Write(p []byte) (int, error) {
	c.written = append(c.written, p...)
	return len(p), nil
}

// Whenever it is requested, GOAWAY is written once, between frames and outside a header block.
func TestGoAwayIsWrittenBetweenFrames(t *testing.T) {
	frame := func(kind, flags byte, size int) []byte {
		return append([]byte{0, byte(size >> 8), byte(size), kind, flags, 0, 0, 0, 1}, bytes.Repeat([]byte{frameGoAway}, size)...)
	}
	const settings, data = 0x4, 0x0
	groups := [][]byte{
		frame(settings, 0, 6),
		slices.Concat(frame(frameHeaders, 0, 5), frame(frameContinuation, 0, 0), frame(frameContinuation, flagEndHeaders, 3)),
		frame(data, 0, 300),
		frame(frameHeaders, flagEndHeaders, 4),
	}
	all := slices.Concat(groups...)
	for requested := range all {
		out := &recordingConn{}
		c := &drainableConn{Conn: out}
		for i := range all {
			if i == requested {
				c.goAway()
			}
			if _, err := c.Write(all[i : i+1]); err != nil {
				t.Fatal(err)
			}
		}
		at := len(groups[0])
		for i := 1; at < requested; i++ {
			at += len(groups[i])
		}
		if want := slices.Concat(all[:at], gracefulGoAway, all[at:]); !bytes.Equal(out.written, want) {
			t.Fatalf("requested after %d bytes: GOAWAY is at %d, want only at %d", requested, bytes.Index(out.written, gracefulGoAway), at)
		}
	}
}
