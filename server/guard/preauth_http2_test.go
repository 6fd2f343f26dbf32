package guard

import (
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

// newStrangerPipe returns both ends of a connection whose client sends a preface and then frames.
func newStrangerPipe(t *testing.T, frames string) (client net.Conn, server *strangerHTTP2Conn) {
	client, raw := net.Pipe()
	limited := preauth.NewLimiter(preauth.Config{Slots: preauth.ClientSlots, Processors: 1}).Admit(handshake.GRPC, raw)
	t.Cleanup(func() { _ = limited.Close() })
	go func() { _, _ = io.WriteString(client, strings.Repeat("P", clientPrefaceLen)+frames) }() // The server may close the connection.
	return client, newStrangerHTTP2Conn(limited, limited)
}

func emptyHeaders(stream byte) string {
	return string([]byte{0, 0, 0, frameHeaders, flagEndHeaders, 0, 0, 0, stream})
}

// gRPC queues a response for each request, also for one that the client resets, and so must not get more requests
// from a stranger who does not read.
func TestStrangerWhoDoesNotReadIsNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := newStrangerPipe(t, emptyHeaders(1))
		go func() { _, _ = server.Write([]byte{0}) }() // The client reads the byte below.
		synctest.Wait()
		read := make(chan int, 1)
		go func() {
			n, _ := server.Read(make([]byte, 100)) // An error shows in n.
			read <- n
		}()
		synctest.Wait()
		if len(read) > 0 {
			t.Error("Read has returned during a blocked write")
		}
		if _, err := client.Read(make([]byte, 1)); err != nil || <-read != clientPrefaceLen+frameHeaderLen {
			t.Errorf("Read has not returned the request after the write: %v", err)
		}
	})
}

// The limiter would not count the headers of a stream whose first request has ended.
func TestStrangerCannotReuseStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		frames := emptyHeaders(1) + emptyHeaders(3)
		_, server := newStrangerPipe(t, frames+emptyHeaders(3))
		if got, err := io.ReadAll(server); !errors.Is(err, errStreamOrder) || string(got[clientPrefaceLen:]) != frames {
			t.Errorf("read %q: %v", got, err)
		}
	})
}
