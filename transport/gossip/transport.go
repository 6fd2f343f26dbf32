package gossip

import (
	"cmp"
	"net"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
	"golang.org/x/time/rate"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
)

// packetsPerSecond bounds the UDP packets that a node reads. A cluster needs a few dozen. The bound is not divided among
// addresses, because the source of a packet can be forged. The kernel drops the excess, and memberlist then probes over TCP.
const packetsPerSecond = 1000

// listen opens the TCP and UDP ports of mc. If mc.BindPort is 0, it picks a port and stores it in mc.
func listen(mc *memberlist.Config) (memberlist.Transport, error) {
	cfg := &memberlist.NetTransportConfig{BindAddrs: []string{mc.BindAddr}, BindPort: mc.BindPort, Logger: mc.Logger}
	t, err := memberlist.NewNetTransport(cfg)
	// The kernel picks a free TCP port, whose number may be in use for UDP.
	for retries := 0; err != nil && mc.BindPort == 0 && retries < 10; retries++ {
		t, err = memberlist.NewNetTransport(cfg)
	}
	if err != nil {
		return nil, cmp.Or(probePorts(net.JoinHostPort(mc.BindAddr, strconv.Itoa(mc.BindPort))), err)
	}
	if mc.BindPort == 0 {
		mc.BindPort, mc.AdvertisePort = t.GetAutoBindPort(), t.GetAutoBindPort()
	}
	return t, nil
}

// A limitedTransport bounds what arrives through another transport. memberlist buffers up to 20 MB of a connection's
// message before it checks the key. A connection carries only one message, so it never leaves its limiter.
type limitedTransport struct {
	memberlist.Transport
	streams chan net.Conn
	packets chan *memberlist.Packet

	// stopping is closed when Shutdown begins. The goroutines then discard what arrives until stopped is closed,
	// because the inner transport cannot shut down while it has something to deliver.
	stopping, stopped chan struct{}
	work              sync.WaitGroup
	shutdown          func() error
}

// limitTransport wraps inner, and puts its inbound streams under limiter.
func limitTransport(inner memberlist.Transport, limiter *preauth.Limiter) *limitedTransport {
	t := &limitedTransport{
		Transport: inner, streams: make(chan net.Conn), packets: make(chan *memberlist.Packet),
		stopping: make(chan struct{}), stopped: make(chan struct{}),
	}
	t.shutdown = sync.OnceValue(func() error {
		close(t.stopping)
		defer t.work.Wait()
		defer close(t.stopped)
		return inner.Shutdown()
	})
	t.work.Go(func() { t.forwardStreams(limiter) })
	t.work.Go(t.forwardPackets)
	return t
}

func (t *limitedTransport) forwardStreams(limiter *preauth.Limiter) {
	for {
		select {
		case <-t.stopped:
			return
		case raw := <-t.Transport.StreamCh():
			conn := limiter.Admit(handshake.Gossip, raw)
			select {
			case t.streams <- conn:
			case <-t.stopping:
				_ = conn.Close() // Nothing was sent.
			}
		}
	}
}

func (t *limitedTransport) forwardPackets() {
	limit := rate.NewLimiter(packetsPerSecond, packetsPerSecond)
	for {
		select {
		case <-t.stopped:
			return
		case p := <-t.Transport.PacketCh():
			time.Sleep(limit.Reserve().Delay())
			select {
			case t.packets <- p:
			case <-t.stopping:
			}
		}
	}
}

// StreamCh implements memberlist.Transport.
func (t *limitedTransport) StreamCh() <-chan net.Conn { return t.streams }

// PacketCh implements memberlist.Transport.
func (t *limitedTransport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// Shutdown implements memberlist.Transport. It may be called more than once.
func (t *limitedTransport) Shutdown() error { return t.shutdown() }

// probePorts returns the *net.OpError with which listening on the TCP or UDP port of address fails, or
// nil. memberlist returns only the text of that error, and callers choose their advice by its type.
func probePorts(address string) error {
	tcp, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	defer tcp.Close()
	udp, err := net.ListenPacket("udp", address)
	if err != nil {
		return err
	}
	return udp.Close()
}
