package preauth

import (
	"cmp"
	"container/heap"
	"container/list"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/handshake"
)

// A limiter measures memory in slots. A connection takes one slot, one more for each open request, and one
// more for each bytesPerSlot bytes that it has received. A slot stands for some tens of KB, which is what
// the buffers of a connection take, and what a parser can make of bytesPerSlot bytes.
const (
	bytesPerSlot = 1 << 10
	// Addresses that hold at most 1/parts of the slots rank equally for eviction. Otherwise a handshake, which takes
	// several slots, would be evicted before the silent connections of many addresses.
	parts = 64

	// ClientSlots is the highest bound of the listeners for clients, about a thousand of which can have a TLS handshake in progress.
	ClientSlots = 4096
	// PeerSlots is the bound of a listener that only other nodes, probes and monitoring use.
	PeerSlots = 1024
)

// For gracePeriod after its first read, a connection is evicted only after the unserved connections of its address, as long as those
// take at least 1/unservedDivisor of the address's slots. Without the grace, a crowd of clients behind one address would displace each
// other's handshakes. Without the divisor, a few large connections could keep every new one of their address from being read.
const (
	gracePeriod     = time.Second
	unservedDivisor = 4
)

// Config configures a Limiter.
type Config struct {
	// Slots is usually ClientSlots or PeerSlots.
	Slots int
	// Processors is the number of processors that the connections may keep busy for half of the time. Those of trusted
	// addresses may take as much again.
	Processors int
	// OpenFiles is the process's limit on open files, or 0 if that is unknown. A low limit lowers the number of connections.
	OpenFiles int
	// Recorder gets the connections that are closed for lack of capacity. It may be nil.
	Recorder *handshake.Recorder
}

// A Limiter bounds the unauthenticated connections of one or more listeners. It is safe for concurrent use.
type Limiter struct {
	limit          int // in slots
	maxConnections int
	// Reads and requests have separate throttles, so that no flood of requests delays a handshake. The reads of trusted
	// addresses have one of their own, because each step of a handshake would otherwise wait for every address of a flood.
	reads, trustedReads, requests *Throttle
	recorder                      *handshake.Recorder

	mu                 sync.Mutex // guards the fields below, the sources, and the marked fields of each Conn
	slots, connections int
	sources            map[netip.Prefix]*source
	// trusted has up to maxTrusted addresses from which a connection has authenticated.
	trusted map[netip.Prefix]struct{}
	largest sourceHeap
	// sequence numbers the connections by age, because the clock may not tell them apart.
	sequence uint64
}

// NewLimiter returns a limiter without connections.
func NewLimiter(cfg Config) *Limiter {
	return &Limiter{
		limit: cfg.Slots, maxConnections: capacity.FilesForStrangers(cfg.Slots, cfg.OpenFiles),
		reads: NewThrottle(cfg.Processors, minReadCost), trustedReads: NewThrottle(cfg.Processors, minReadCost),
		requests: NewThrottle(cfg.Processors, minRequestCost),
		recorder: cfg.Recorder, sources: make(map[netip.Prefix]*source),
		trusted: make(map[netip.Prefix]struct{}),
	}
}

// NewPeerLimiter returns a limiter with PeerSlots and one processor. The arguments are those of Config.
func NewPeerLimiter(openFiles int, recorder *handshake.Recorder) *Limiter {
	return NewLimiter(Config{Slots: PeerSlots, Processors: 1, OpenFiles: openFiles, Recorder: recorder})
}

// Admit puts a connection that listener has just accepted under the limiter. It does not block. At the bound it
// closes older connections; see source.pickVictim.
func (l *Limiter) Admit(listener handshake.Listener, raw net.Conn) *Conn {
	c := &Conn{Conn: raw, limiter: l, listener: listener, prefix: prefixOf(raw.RemoteAddr().String()), closed: make(chan struct{})}
	l.mu.Lock()
	s := l.sources[c.prefix]
	if s == nil {
		_, isTrusted := l.trusted[c.prefix]
		s = &source{index: -1, isTrusted: isTrusted || slices.Contains(localhost, c.prefix)}
		l.sources[c.prefix] = s
	}
	c.source = s
	l.connections++
	l.moveToBack(c, &s.unserved)
	c.expiry = time.AfterFunc(Timeout, func() { c.Abort(errTimeout) })
	l.settleAndUnlock(c)
	return c
}

// prefixOf returns the addresses that count as one with the host of hostport. One IPv6 host usually has a whole /64 network.
// All addresses that are not IP addresses yield the zero prefix.
func prefixOf(hostport string) netip.Prefix {
	parsed, _ := netip.ParseAddrPort(hostport)
	ip := parsed.Addr().Unmap()
	prefix, _ := ip.Prefix(min(ip.BitLen(), 64)) // The length is valid for the address.
	return prefix
}

// NetworkOf returns the IPv4 address or the IPv6 network that counts as one address with the host of hostport.
func NetworkOf(hostport string) string {
	prefix := prefixOf(hostport)
	if prefix.IsSingleIP() {
		return prefix.Addr().String()
	}
	return prefix.String()
}

// maxTrusted bounds Limiter.trusted.
const maxTrusted = 4096

// localhost has the addresses from which an operator connects on the node's own machine.
var localhost = []netip.Prefix{prefixOf("127.0.0.1:0"), prefixOf("[::1]:0")}

// trust adds an address to l.trusted, at the bound in place of any other. The caller must hold l.mu.
func (l *Limiter) trust(prefix netip.Prefix) {
	if _, isTrusted := l.trusted[prefix]; !isTrusted && len(l.trusted) == maxTrusted {
		for other := range l.trusted {
			delete(l.trusted, other)
			break
		}
	}
	l.trusted[prefix] = struct{}{}
}

// moveToBack makes c the newest connection in one of the lists of its source. The caller must hold l.mu.
func (l *Limiter) moveToBack(c *Conn, to *list.List) {
	if c.list != nil {
		c.list.Remove(c.place)
	}
	l.sequence++
	c.list, c.place, c.sequence, c.since = to, to.PushBack(c), l.sequence, time.Now()
}

var errEvicted = errors.New("too many unauthenticated connections")

// settleAndUnlock brings the slots of c up to date, and evicts connections until the limiter is within its bound.
// The caller must hold l.mu, which settleAndUnlock releases before it closes them.
func (l *Limiter) settleAndUnlock(c *Conn) {
	l.setSlots(c, 1+c.received/bytesPerSlot+c.requests)
	var evicted []*Conn
	for l.slots > l.limit || l.connections > l.maxConnections {
		victim := l.largest[0].pickVictim()
		l.remove(victim)
		evicted = append(evicted, victim)
	}
	l.mu.Unlock()
	for _, victim := range evicted {
		victim.closeFor(errEvicted)
	}
}

// setSlots changes the slots of c, and restores the order of the sources. The caller must hold l.mu.
func (l *Limiter) setSlots(c *Conn, slots int) {
	s := c.source
	l.slots += slots - c.slots
	s.slots += slots - c.slots
	c.slots, s.size = slots, s.slots
	if !s.isTrusted {
		s.size = max(s.size, l.limit/parts)
	}
	switch {
	case s.slots == 0:
		heap.Remove(&l.largest, s.index)
		delete(l.sources, c.prefix)
	case s.index < 0:
		heap.Push(&l.largest, s)
	default:
		heap.Fix(&l.largest, s.index)
	}
}

// remove takes c out of the limiter, and reports whether it was still there. The caller must hold
// l.mu.
func (l *Limiter) remove(c *Conn) bool {
	if c.source == nil {
		return false
	}
	c.expiry.Stop()
	c.list.Remove(c.place)
	l.setSlots(c, 0)
	c.source = nil
	l.connections--
	return true
}

// A source holds the connections of one address. It has at least one.
type source struct {
	// unserved has the connections that have sent nothing or wait for their first turn, and served has all
	// others. Each list is ordered by Conn.sequence. No request moves a connection, because
	// old connections could otherwise overtake a handshake.
	unserved, served list.List
	slots            int
	// isTrusted is true for localhost and the addresses in Limiter.trusted.
	isTrusted bool
	// size is the number of slots, but at least one part unless isTrusted is true. A flood from many addresses therefore
	// does not evict the few connections of a trusted address.
	size  int
	index int // in Limiter.largest, or -1
}

func (s *source) oldest() *Conn {
	unserved, served := s.unserved.Front(), s.served.Front()
	if unserved == nil || served != nil && served.Value.(*Conn).sequence < unserved.Value.(*Conn).sequence {
		return served.Value.(*Conn)
	}
	return unserved.Value.(*Conn)
}

// pickVictim returns the oldest connection, or the oldest unserved one instead of a connection within its gracePeriod.
func (s *source) pickVictim() *Conn {
	oldest := s.oldest()
	if s.unserved.Len()*unservedDivisor >= s.slots && time.Since(oldest.since) < gracePeriod {
		return s.unserved.Front().Value.(*Conn)
	}
	return oldest
}

// A sourceHeap implements heap.Interface. Its first source is the largest, and among equals the one with the oldest connection.
type sourceHeap []*source

func (h sourceHeap) Len() int { return len(h) }

func (h sourceHeap) Less(i, j int) bool {
	return cmp.Or(cmp.Compare(h[j].size, h[i].size), cmp.Compare(h[i].oldest().sequence, h[j].oldest().sequence)) < 0
}

func (h sourceHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

func (h *sourceHeap) Push(s any) {
	s.(*source).index = len(*h)
	*h = append(*h, s.(*source))
}

func (h *sourceHeap) Pop() any {
	last := len(*h) - 1
	s := (*h)[last]
	(*h)[last], *h = nil, (*h)[:last]
	return s
}
