package preauth

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
)

// A peer is a connection under a limiter, with the end of its client.
type peer struct {
	*Conn
	client net.Conn
}

type addressedConn struct {
	net.Conn
	remote net.Addr
}

func (c addressedConn) RemoteAddr() net.Addr { return c.remote }

func connect(l *Limiter, ip string) peer {
	client, server := net.Pipe()
	remote := net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(ip), 1))
	return peer{l.Admit(handshake.GRPC, addressedConn{server, remote}), client}
}

// receive lets the client send n bytes, and reads them. The connection then has a turn.
func (p peer) receive(n int) error {
	go func() { _, _ = p.client.Write(make([]byte, n)) }()
	_, err := io.ReadFull(p, make([]byte, n))
	return err
}

// closedOf returns the indexes of the peers whose connections are closed.
func closedOf(peers []peer) (closed []int) {
	for i, p := range peers {
		if p.isClosed() {
			closed = append(closed, i)
		}
	}
	return closed
}

func TestEviction(t *testing.T) {
	for name, c := range map[string]struct {
		addresses []string
		want      []int
	}{
		"the oldest of the largest address": {[]string{"10.0.0.1", "10.0.0.2", "10.0.0.2", "10.0.0.3"}, []int{1}},
		"the oldest of one address":         {[]string{"10.0.0.1", "10.0.0.1", "10.0.0.1", "10.0.0.1", "10.0.0.1"}, []int{0, 1}},
		"the oldest among equals":           {[]string{"10.0.0.3", "10.0.0.1", "10.0.0.4", "10.0.0.2", "10.0.0.5"}, []int{0, 1}},
		"an IPv6 network is one address":    {[]string{"fd00:0:0:1::1", "fd00::1", "fd00::2", "fd00:0:0:2::1"}, []int{1}},
		"mapped IPv4 addresses differ":      {[]string{"10.0.0.1", "::ffff:10.0.0.2", "::ffff:10.0.0.3", "10.0.0.3"}, []int{2}},
	} {
		synctest.Test(t, func(t *testing.T) {
			recorder := handshake.NewRecorder(slog.New(slog.DiscardHandler))
			l := NewLimiter(Config{Slots: 3, Processors: 1, Recorder: recorder})
			var peers []peer
			for _, ip := range c.addresses {
				peers = append(peers, connect(l, ip))
			}
			if got := closedOf(peers); !slices.Equal(got, c.want) {
				t.Errorf("%s: closed %v, want %v", name, got, c.want)
			}
			time.Sleep(2 * Timeout)
			if got := recorder.Count(handshake.GRPC, handshake.OverLimit); got != int64(len(c.want)) {
				t.Errorf("%s: recorded %d connections, want %d", name, got, len(c.want))
			}
			if len(closedOf(peers)) != len(peers) || l.slots != 0 || len(l.sources)+len(l.largest) != 0 {
				t.Errorf("%s: after the timeout, the limiter has %d slots and %d addresses", name, l.slots, len(l.sources))
			}
		})
	}
}

// A crowd behind one address does not displace the handshakes in progress, until they have taken too long.
func TestGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Config{Slots: 2, Processors: 2})
		peers := []peer{connect(l, "10.0.0.1"), connect(l, "10.0.0.1")}
		if err := errors.Join(peers[0].receive(1), peers[1].receive(1)); err != nil {
			t.Fatal(err)
		}
		peers = append(peers, connect(l, "10.0.0.1"))
		time.Sleep(gracePeriod)
		peers = append(peers, connect(l, "10.0.0.1"))
		if got := closedOf(peers); !slices.Equal(got, []int{0, 2}) {
			t.Errorf("closed %v, want the third connection and then the first", got)
		}
	})
}

// Neither new nor busy connections that fill the limiter keep a client at their own address from completing its handshake.
func TestFullAddressAdmitsANewConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const connections = 8
		l := NewLimiter(Config{Slots: PeerSlots, Processors: 1})
		var large []peer
		for range connections {
			p := connect(l, "10.0.0.1")
			p.BeginRequest()
			p.SetRetainedBytes((PeerSlots/connections - 2) * bytesPerSlot)
			if err := p.receive(1); err != nil {
				t.Fatal(err)
			}
			large = append(large, p)
		}
		client := connect(l, "10.0.0.1")
		if err := client.receive(1); err != nil {
			t.Fatalf("the new connection: %v", err)
		}
		for _, p := range large {
			p.BeginRequest()
		}
		connect(l, "10.0.0.1").SetRetainedBytes(MaxBytes)
		if client.isClosed() || len(closedOf(large)) == 0 {
			t.Errorf("the older connections %v are closed, and the new one: %v", closedOf(large), client.isClosed())
		}
	})
}

// A flood from many addresses spares this machine, and the addresses of earlier callers.
func TestTrustedAddressesOutlastAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Config{Slots: PeerSlots, Processors: 1})
		connect(l, "10.0.0.1").Authenticate()
		connect(l, "10.0.0.2").ReleaseAnonymous()
		peers := []peer{connect(l, "10.0.0.1"), connect(l, "127.0.0.1"), connect(l, "::1"), connect(l, "10.0.0.2")}
		for i := range 2 * PeerSlots {
			connect(l, fmt.Sprint("10.1.", i/256, ".", i%256))
		}
		if got := closedOf(peers); !slices.Equal(got, []int{3}) {
			t.Errorf("closed %v, want only the connection of the unknown address", got)
		}
		for i := range 2 * maxTrusted {
			connect(l, fmt.Sprint("10.2.", i/256, ".", i%256)).Authenticate()
		}
		if len(l.trusted) != maxTrusted {
			t.Errorf("the limiter trusts %d addresses", len(l.trusted))
		}
	})
}

func TestBytesAndRequestsTakeSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Config{Slots: PeerSlots, Processors: 1})
		handshaking := connect(l, "10.0.0.1")
		if err := handshaking.receive(4 * bytesPerSlot); err != nil {
			t.Fatal(err)
		}
		var large []peer
		for range 2 * PeerSlots * bytesPerSlot / MaxBytes {
			large = append(large, connect(l, "10.0.0.2"))
			if err := large[len(large)-1].receive(MaxBytes); err != nil {
				t.Fatal(err)
			}
		}
		if closed := len(closedOf(large)); closed <= len(large)/2 {
			t.Errorf("closed %d of %d connections, which have twice the bytes that the limiter has room for", closed, len(large))
		}
		calling := connect(l, "10.0.0.3")
		for range PeerSlots {
			calling.BeginRequest()
		}
		if got := closedOf([]peer{handshaking, calling}); !slices.Equal(got, []int{1}) {
			t.Errorf("closed %v, want only the connection with many requests", got)
		}

		// A handshake is larger than a silent connection, but is not evicted before older ones.
		handshaking.Close()
		for i := range PeerSlots {
			connect(l, fmt.Sprint("10.1.", i/256, ".", i%256))
		}
		if err := connect(l, "10.0.0.1").receive(4 * bytesPerSlot); err != nil {
			t.Errorf("a handshake beside the silent connections of many addresses: %v", err)
		}
	})
}

// Addresses with one large connection each do not displace the connections of a peer, whatever their size.
func TestLargeConnectionsAreEvictedBeforeSeveralSmallOnes(t *testing.T) {
	for _, kib := range []int{7, 15, 30, 100} {
		synctest.Test(t, func(t *testing.T) {
			l := NewLimiter(Config{Slots: PeerSlots, Processors: 1})
			attack := func(network string, addresses int) {
				for i := range addresses {
					p := connect(l, fmt.Sprint(network, i))
					_ = p.receive(kib << 10) // The limiter may close the connection.
					p.endTurn()
				}
			}
			attack("10.0.1.", PeerSlots/kib)
			peers := []peer{connect(l, "10.0.0.1"), connect(l, "10.0.0.1"), connect(l, "10.0.0.1")}
			for _, p := range peers {
				_ = p.receive(4 << 10) // The test checks below whether the connection is open.
			}
			attack("10.0.2.", 3)
			if closed := closedOf(peers); len(closed) > 0 {
				t.Errorf("beside connections of %d KiB, the peer has lost the connections %v", kib, closed)
			}
		})
	}
}

func TestBoundsOfOneConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := NewLimiter(Config{Slots: ClientSlots, Processors: 1})
		large, probe, watch, caller := connect(l, "10.0.0.1"), connect(l, "10.0.0.1"), connect(l, "10.0.0.1"), connect(l, "10.0.0.1")
		caller.Authenticate()
		watch.BeginRequest()
		for _, p := range []peer{large, probe, watch, caller} {
			if err := p.receive(MaxBytes); err != nil {
				t.Fatal(err)
			}
		}
		probe.BeginRequest()()
		watch.BeginRequest()()
		for i, p := range []peer{large, watch, probe, caller} {
			if err := p.receive(1); errors.Is(err, net.ErrClosed) != (i < 2) {
				t.Errorf("connection %d reads beyond MaxBytes: %v", i, err)
			}
		}
		time.Sleep(IdleTimeout - time.Second)
		if probe.isClosed() {
			t.Error("the connection of a probe was closed before IdleTimeout")
		}
		time.Sleep(2 * time.Second)
		if got := closedOf([]peer{probe, caller}); !slices.Equal(got, []int{0}) || l.slots != 0 {
			t.Errorf("after IdleTimeout, %v are closed and %d slots are taken; want only the probe closed", got, l.slots)
		}
	})
}

// handshakeStep is the processor time that shakeHands takes for each of its two reads.
const handshakeStep = 5 * time.Millisecond

// shakeHands connects from ip, and works on two messages. It adds the time of that work to spent.
func shakeHands(l *Limiter, ip string, spent *atomic.Int64) error {
	p := connect(l, ip)
	defer p.Close()
	for range 2 {
		if err := p.receive(100); err != nil {
			return err
		}
		time.Sleep(handshakeStep)
		spent.Add(int64(handshakeStep))
	}
	return nil
}

// A flood of handshakes gets half of the time, wastes none of it on handshakes that do not complete, and
// hardly delays another address.
func TestFloodOfHandshakes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const length = 20 * time.Second
		l, begin := NewLimiter(Config{Slots: ClientSlots, Processors: 1}), time.Now()
		var flood sync.WaitGroup
		var spent, completed atomic.Int64
		for range 500 {
			flood.Go(func() {
				for time.Since(begin) < length {
					if shakeHands(l, "10.0.0.1", &spent) == nil {
						completed.Add(1)
					}
				}
			})
		}
		time.Sleep(length / 2)
		if err := shakeHands(l, "10.0.0.2", new(atomic.Int64)); err != nil || time.Since(begin) > length/2+10*handshakeStep {
			t.Errorf("the handshake of another address took %v: %v", time.Since(begin)-length/2, err)
		}
		flood.Wait()
		took, work := time.Since(begin), time.Duration(spent.Load())
		if took > length+2*MaxWait || work > took/2+burst || work < took/3 {
			t.Errorf("the flood got %v of %v, want half", work, took)
		}
		if useful := time.Duration(completed.Load()) * 2 * handshakeStep; useful != work {
			t.Errorf("only %v of %v went into handshakes that completed", useful, work)
		}
		time.Sleep(time.Second) // The throttle forgets an address when its last turn has been paid for.
		synctest.Wait()
		if len(l.reads.queues) != 0 || l.reads.running != 0 {
			t.Errorf("%d queues and %d turns are left", len(l.reads.queues), l.reads.running)
		}
	})
}

// Addresses get equal time, not equally many turns.
func TestCostlyTurnsAreChargedToTheirAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const length, attackers = 20 * time.Second, 5
		l, begin := NewLimiter(Config{Slots: ClientSlots, Processors: 1}), time.Now()
		var all sync.WaitGroup
		var crowd atomic.Int64
		for i := range attackers {
			all.Go(func() {
				for time.Since(begin) < length {
					p := connect(l, fmt.Sprint("10.0.1.", i))
					if p.receive(1) == nil {
						time.Sleep(maxTurn)
					}
					p.Close()
				}
			})
		}
		for range 10 {
			all.Go(func() {
				for time.Since(begin) < length {
					_ = shakeHands(l, "10.0.0.1", &crowd) // The time spent shows failures.
				}
			})
		}
		all.Wait()
		if got, share := time.Duration(crowd.Load()), length/2/(attackers+1); got < share*9/10 {
			t.Errorf("the address with cheap turns got %v, want %v", got, share)
		}
	})
}

// A trusted address does not wait for a turn of each address of a flood.
func TestFloodDoesNotDelayATrustedAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const addresses = 500
		l, end := NewLimiter(Config{Slots: ClientSlots, Processors: 1}), time.Now().Add(3*time.Second)
		var flood sync.WaitGroup
		for i := range addresses {
			flood.Go(func() {
				for p := connect(l, fmt.Sprint("10.1.", i/256, ".", i%256)); time.Now().Before(end); {
					p.BeginRequest()()
					_ = p.receive(maxRead) // Only the load matters.
				}
			})
		}
		time.Sleep(2 * time.Second)
		begin, operator := time.Now(), connect(l, "127.0.0.1")
		err := errors.Join(operator.receive(100), operator.receive(100), operator.receive(100))
		operator.Close()
		if round := addresses * maxRead * byteCost; err != nil || time.Since(begin) > round/10 {
			t.Errorf("three reads took %v, and a turn of each other address takes %v: %v", time.Since(begin), round, err)
		}
		flood.Wait()
	})
}

func TestBlockedTurnEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, begin := NewLimiter(Config{Slots: ClientSlots, Processors: 1}), time.Now()
		err := errors.Join(connect(l, "10.0.0.1").receive(1), connect(l, "10.0.0.2").receive(1))
		if err != nil || time.Since(begin) != maxTurn {
			t.Errorf("the second turn began after %v: %v", time.Since(begin), err)
		}
	})
}

// After the first request, a read holds no turn, and its cost follows from its size.
func TestBytesAreThrottledAfterFirstRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, begin := connect(NewLimiter(Config{Slots: ClientSlots, Processors: 1}), "10.0.0.1"), time.Now()
		const rounds = 32
		for range rounds {
			p.BeginRequest()()
			if err := p.receive(MaxBytes); err != nil || p.turn.Load() != nil {
				t.Fatalf("the connection has the turn %v: %v", p.turn.Load(), err)
			}
		}
		if got, want := time.Since(begin), (rounds*MaxBytes-maxRead)*byteCost-burst; got != want {
			t.Errorf("the reads took %v, want %v", got, want)
		}
	})
}

func TestRequestsAreThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, served := connect(NewLimiter(Config{Slots: ClientSlots, Processors: 1}), "10.0.0.1"), 0
		for begin := time.Now(); time.Since(begin) < time.Second && served < 10_000; served++ {
			if err := p.WaitToServe(); err != nil {
				t.Fatal(err)
			}
		}
		if want := int((time.Second + burst) / minRequestCost); served < want || served > want+2 {
			t.Errorf("served %d requests in the first second, want %d", served, want)
		}
	})
}
