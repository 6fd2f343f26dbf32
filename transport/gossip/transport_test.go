package gossip

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
)

func TestPacketsAreBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const address = "127.0.0.1:7702"
		inner, err := memnet.New(memnet.Config{}).NewHost("127.0.0.1").ListenGossip(address)
		if err != nil {
			t.Fatal(err)
		}
		limited := limitTransport(inner, preauth.NewPeerLimiter(0, nil))
		defer limited.Shutdown()
		read := 0
		for end := time.Now().Add(2 * time.Second); time.Now().Before(end); time.Sleep(time.Second / (10 * packetsPerSecond)) {
			if _, err := inner.WriteTo([]byte("x"), address); err != nil {
				t.Fatal(err)
			}
			select {
			case <-limited.PacketCh():
				read++
			default:
			}
		}
		if want := 3 * packetsPerSecond; read > want || read < want*9/10 {
			t.Errorf("read %d packets in 2 s, want a burst and the rate, which are %d", read, want)
		}
	})
}
