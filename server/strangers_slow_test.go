//go:build slow

package server_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

// Every listener bounds the number and the lifetime of silent connections, and closes the oldest first.
func TestEveryListenerBoundsSilentConnections(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"tls", "tokens", "anonymous"} {
		synctest.Test(t, func(t *testing.T) {
			test := newStrangersTest(t, mode, 1)
			if len(test.listeners) < len(listenerPorts) {
				t.Fatalf("found only the listeners %v", test.listeners)
			}
			for _, address := range test.listeners {
				conns := append(test.connectMany(address, 1, ""), test.connectMany(address, preauth.ClientSlots-1, "")...)
				conns = append(conns, test.connectMany(address, 1, "")...)
				if oldest, newest := isOpen(conns[0]), isOpen(conns[len(conns)-1]); oldest || !newest {
					t.Errorf("%s, %s: the oldest connection is open: %v, and the newest: %v", mode, address, oldest, newest)
				}
				time.Sleep(preauth.Timeout)
				if open := countOpen(conns); open > 0 {
					t.Errorf("%s, %s: %d connections are open after the timeout", mode, address, open)
				}
			}
		})
	}
}

// Every listener bounds the bytes of one stranger and of all strangers, also if it would accept such a message from a caller.
func TestEveryListenerBoundsBytes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		test := newStrangersTest(t, "tokens", 1)
		const large = 2 * preauth.MaxBytes
		incompleteCall := callHeaders(1, grpc_health_v1.Health_Check_FullMethodName) + frame(dataFrame, 0, 1, "\x00\x00\x10\x00\x00") +
			strings.Repeat(frame(dataFrame, 0, 1, strings.Repeat("x", 1000)), large/1000)
		beginnings := []string{
			"GET /healthz HTTP/1.1\r\n" + strings.Repeat("a:\r\n", large/4),
			http2Preface + frame(settingsFrame, 0, 0, "") + incompleteCall,
			"\xf4\x04test\x0a\x01\x00\x00\x00" + strings.Repeat("x", large),                   // gossip's label, and a message of 16 MiB
			"tkraft\x03\x01\x01\x00\x00\x00\x00\x00\x00\xff\xff" + strings.Repeat("x", large), // Raft's hello with 64 KiB of text
		}
		for _, address := range test.listeners {
			mostOpen := 0
			for _, text := range beginnings {
				const kib, count = 15, 2 * preauth.ClientSlots / 15
				whole := test.connectMany(address, 1, text[:large-100])
				time.Sleep(time.Second)
				if isOpen(whole[0]) {
					t.Errorf("%s has read %d bytes of %.10q", address, large, text)
				}
				parts := test.connectMany(address, count, text[:kib<<10])
				time.Sleep(4500 * time.Millisecond) // The node reads the bytes in turns. The shortest timeout of a listener is 5 s.
				open := countOpen(parts)
				if open*kib > preauth.ClientSlots {
					t.Errorf("%s holds %d KiB of %.10q", address, open*kib, text)
				}
				mostOpen = max(mostOpen, open)
				time.Sleep(preauth.IdleTimeout)
			}
			if mostOpen == 0 {
				t.Errorf("%s has refused all messages at once: add the beginning of one that it accepts", address)
			}
		}
	})
}
