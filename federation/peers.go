package federation

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport/callstream"
)

// A peer is one node of the parent.
type peer struct {
	tkcoordv1.RegionClient
	address string
	conn    *grpc.ClientConn
	// checks carries the forwarded calls of normal priority, so that the region's exchanges do not
	// wait behind them.
	checks *grpc.ClientConn
	// streams has the streams of forwarded calls on the two connections.
	streams *callstream.Pool[streamKey]
}

// A streamKey identifies one of the streams to a peer.
type streamKey struct {
	highPriority bool
	// isForWaiters is true for the stream of the calls that the parent may hold until their turns. They must neither take
	// the places of other calls, nor make their stream look silent.
	isForWaiters bool
}

// close closes the connections, which ends the streams.
func (p *peer) close() error {
	defer p.streams.Close()
	return errors.Join(p.conn.Close(), p.checks.Close())
}

// peers holds a connection to each known node of the parent. All connections are kept open, because
// opening one across a WAN takes longer than an election. It is safe for concurrent use.
type peers struct {
	// identity returns the identity that the forwarded calls carry.
	identity func() *tkcoordv1.RegionIdentity
	options  []grpc.DialOption
	// configured is the number of peers at the front of all that come from Config.Addresses. The
	// others were learned from replies that named the parent's leader.
	configured int

	mu  sync.Mutex // guards the fields below
	all []*peer
	// next is the index of the peer that pick tries first.
	next int
}

const (
	// maxLearned bounds the number of learned peers. The oldest one is dropped first.
	maxLearned = 8
	// maxPolicyBytes bounds the size of any response of the parent. The largest is the response
	// that contains all policies.
	maxPolicyBytes = 256 << 20
)

func newPeers(addresses []string, options []grpc.DialOption, identity func() *tkcoordv1.RegionIdentity) (*peers, error) {
	p := &peers{identity: identity, configured: len(addresses), next: rand.N(len(addresses))}
	p.options = append([]grpc.DialOption{
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 3 * time.Second, PermitWithoutStream: true}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  50 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   time.Second,
			}, MinConnectTimeout: 3 * time.Second,
		}),
		grpc.WithStaticStreamWindowSize(4 << 20), grpc.WithStaticConnWindowSize(8 << 20),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxPolicyBytes)),
		grpc.WithDisableRetry(), grpc.WithIdleTimeout(0), grpc.WithDisableServiceConfig(), grpc.WithNoProxy(),
	}, options...)
	for _, a := range addresses {
		if err := p.add(a); err != nil {
			return nil, errors.Join(err, p.close())
		}
	}
	return p, nil
}

func (p *peers) add(address string) error {
	conn, err := grpc.NewClient("passthrough:///"+address, p.options...)
	if err != nil {
		return fmt.Errorf("connect to %s: %w", address, err)
	}
	checks, err := grpc.NewClient("passthrough:///"+address, p.options...)
	if err != nil {
		return errors.Join(fmt.Errorf("connect to %s: %w", address, err), conn.Close())
	}
	conn.Connect()
	checks.Connect()
	p.all = append(p.all, &peer{
		RegionClient: tkcoordv1.NewRegionClient(conn), address: address, conn: conn, checks: checks,
		streams: callstream.NewPool(func(key streamKey) (callstream.Opener, callstream.Options, error) {
			opts := streamOptions(p.identity)
			if key.isForWaiters { // The node's bound on waiters applies instead.
				opts.MaxCallsInFlight = 0
			}
			if key.highPriority {
				return tkcoordv1.NewRegionClient(conn).Forward, opts, nil
			}
			return tkcoordv1.NewRegionClient(checks).Forward, opts, nil
		}),
	})
	return nil
}

// pick returns the node to which the next request should go, and whether it is connected.
func (p *peers) pick() (to *peer, ready bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	first := p.next
	for n := range p.all {
		i := (first + n) % len(p.all)
		if p.all[i].checks.GetState() == connectivity.Idle {
			p.all[i].checks.Connect()
		}
		switch state := p.all[i].conn.GetState(); {
		case state == connectivity.Idle:
			p.all[i].conn.Connect()
		case state == connectivity.Ready && !ready:
			p.next, ready = i, true
		}
	}
	return p.all[p.next], ready
}

// list returns all known nodes.
func (p *peers) list() []*peer {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.all)
}

// markFailed records that a call to a node has failed, so that pick prefers another node.
func (p *peers) markFailed(failed *peer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.all[p.next] == failed {
		p.next = (p.next + 1) % len(p.all)
	}
}

// addLearned adds a node that a reply has named as the leader. This lets a region find a parent
// whose configured nodes have all been replaced.
func (p *peers) addLearned(address string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if slices.ContainsFunc(p.all, func(x *peer) bool { return x.address == address }) {
		return
	}
	if len(p.all) == p.configured+maxLearned {
		_ = p.all[p.configured].close() // Closing fails only if a connection is already closed.
		p.all = slices.Delete(p.all, p.configured, p.configured+1)
		p.next %= len(p.all)
	}
	_ = p.add(address) // The address is only a hint.
}

func (p *peers) close() (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, x := range p.all {
		err = errors.Join(err, x.close())
	}
	return err
}
