package edge

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
)

const (
	// Once maxConns connections are open, connect closes those to former leaders before it opens
	// another one.
	maxConns = 32
	// leaderAvoidTime is how long the edge ignores hints that name a leader that it failed to
	// reach.
	leaderAvoidTime = 10 * time.Second
	// timeoutSkipTime is how long the edge prefers the other addresses after an RPC to a node has
	// timed out. If that node is a silent leader, the other nodes replace it within this time.
	timeoutSkipTime = time.Second
)

// A nodePool holds the connections to the nodes, and chooses the node for each RPC. It chooses
// the leader if the leader is known. Otherwise it uses one configured address until that fails, and
// then moves to the next.
type nodePool struct {
	options []grpc.DialOption
	log     *slog.Logger
	// files reloads the TLS certificates. It is nil unless Config.TLSFiles is used.
	files *pki.TLS

	// mu guards the remaining fields.
	mu sync.Mutex
	// addresses is a copy of Config.Addresses.
	addresses []string
	// next, modulo len(addresses), is the index of the address to use while no leader is known.
	next int
	// leader is the leader's address. It is empty if the leader is unknown, or was forgotten after
	// a failed RPC or an invalid response.
	leader string
	// avoided is the address of the most recent leader to which an RPC failed.
	avoided string
	// avoidUntil is the time, according to time.Now, until which leader hints that name the address
	// in avoided are ignored.
	avoidUntil time.Time
	// skipUntil has, for each of addresses, the time until which the other addresses are preferred.
	skipUntil []time.Time
	// watched is the address of the node that serves the Watch stream, and cancelWatch ends that stream.
	watched     string
	cancelWatch context.CancelFunc
	conns       map[connKey]*grpc.ClientConn
	closed      bool
	// polls counts the calls of callPolling by connKey.number.
	polls map[int]int
}

// A connKey identifies a connection of a nodePool.
type connKey struct {
	address string
	// forDecide is true for the connection that carries only the Decide stream. An overloaded node
	// reads that connection slowly or closes it, which must not delay the edge's renewals.
	forDecide bool
	// number is 0, or counts the connections of callPolling from 1.
	number int
}

func newNodePool(cfg Config) (*nodePool, error) {
	creds, files := insecure.NewCredentials(), (*pki.TLS)(nil)
	switch {
	case cfg.TLS != nil:
		creds = credentials.NewTLS(cfg.TLS)
	case cfg.hasToken() && cfg.TLSFiles.CA != "" && cfg.TLSFiles == TLSFiles{CA: cfg.TLSFiles.CA}:
		var err error
		creds, err = pki.ServerOnlyCredentials(cfg.TLSFiles.CA)
		if err != nil {
			return nil, fmt.Errorf("TLSFiles: %w", err)
		}
	case cfg.TLSFiles != TLSFiles{}:
		var err error
		files, err = pki.Files(cfg.TLSFiles).Open(cfg.Logger)
		if err != nil {
			return nil, fmt.Errorf("TLSFiles: %w", err)
		}
		creds = files.Credentials()
	}
	options := []grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		// Without keepalives, a connection across a network partition that drops packets stays open
		// for a quarter of an hour. 10 s is the shortest interval that gRPC accepts.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		// The delay grows slowly, so that a node that has restarted is found before Config.UnavailableAfter
		// has passed. After a downtime d, the delay is about 50 ms + d/20.
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.05, Jitter: 0.2, MaxDelay: time.Second},
			MinConnectTimeout: time.Second,
		}),
		// With dynamic flow-control windows, gRPC would send a ping after nearly every response to
		// estimate the bandwidth.
		grpc.WithStaticStreamWindowSize(1 << 20), grpc.WithStaticConnWindowSize(4 << 20),
		grpc.WithDisableRetry(), // The edge does its own retries, at a different node.
		grpc.WithIdleTimeout(0), // Keep idle connections open, so that the next exchange is fast.
		grpc.WithDisableServiceConfig(),
		grpc.WithNoProxy(), // Ignore HTTPS_PROXY; see Config.DialOptions.
	}
	if cfg.Token != "" {
		options = append(options, grpc.WithPerRPCCredentials(secretfile.FixedToken(cfg.Token)))
	}
	if cfg.TokenFile != "" {
		token, err := secretfile.OpenToken(cfg.TokenFile, cfg.Logger)
		if err != nil {
			return nil, fmt.Errorf("TokenFile: %w", err)
		}
		options = append(options, grpc.WithPerRPCCredentials(token))
	}
	return &nodePool{
		options: append(options, cfg.DialOptions...), log: cfg.Logger, files: files,
		addresses: slices.Clone(cfg.Addresses), next: rand.N(len(cfg.Addresses)),
		skipUntil: make([]time.Time, len(cfg.Addresses)), conns: make(map[connKey]*grpc.ClientConn), polls: make(map[int]int),
	}, nil
}

// exchange sends an Exchange RPC to one node and validates the response. If it fails, the next RPC
// uses another node.
func (n *nodePool) exchange(ctx context.Context, req *tkcoordv1.ExchangeRequest) (*tkcoordv1.ExchangeResponse, error) {
	address, conn, err := n.pick()
	if err != nil {
		return nil, err
	}
	var header metadata.MD
	res, err := tkcoordv1.NewEdgeClient(conn).Exchange(ctx, req, grpc.Header(&header))
	if err == nil {
		err = validateResponse(req, res)
	}
	if err != nil {
		n.recordFailure(address, err)
		return nil, fmt.Errorf("exchange with %s: %w", address, err)
	}
	if at := header.Get(reason.LeaderHeader); len(at) > 0 {
		n.followLeader(at[0])
	}
	return res, nil
}

// acquire sends an Acquire RPC to one node. If the node is unavailable, the next RPC uses another
// node.
func (n *nodePool) acquire(ctx context.Context, req *tkcoordv1.AcquireRequest) (*tkcoordv1.AcquireResponse, error) {
	if req.WaitMs == 0 {
		return callNode(ctx, n, req, tkcoordv1.EdgeClient.Acquire)
	}
	return callPolling(ctx, n, func(conn *grpc.ClientConn) (*tkcoordv1.AcquireResponse, error) {
		return tkcoordv1.NewEdgeClient(conn).Acquire(ctx, req)
	})
}

// releaseTicket sends a ReleaseTicket RPC to one node.
func (n *nodePool) releaseTicket(ctx context.Context, req *tkcoordv1.ReleaseTicketRequest) error {
	_, err := callNode(ctx, n, req, tkcoordv1.EdgeClient.ReleaseTicket)
	return err
}

// callNode is callService for the Edge service.
func callNode[Q, R any](
	ctx context.Context, n *nodePool, req Q, call func(tkcoordv1.EdgeClient, context.Context, Q, ...grpc.CallOption) (R, error),
) (R, error) {
	return callService(ctx, n, req, tkcoordv1.NewEdgeClient, call)
}

// callService sends req to one node, using the RPC method call of the service whose client newClient
// creates. If the node is unavailable, the next RPC uses another node.
func callService[C, Q, R any](
	ctx context.Context, n *nodePool, req Q, newClient func(grpc.ClientConnInterface) C,
	call func(C, context.Context, Q, ...grpc.CallOption) (R, error),
) (R, error) {
	return callOnConn(ctx, n, 0, func(conn *grpc.ClientConn) (R, error) { return call(newClient(conn), ctx, req) })
}

// undo sends one undo to one node.
func (n *nodePool) undo(ctx context.Context, req *tkcoordv1.UndoRequest) (*tkcoordv1.UndoResponse, error) {
	return callOnConn(ctx, n, 0, func(conn *grpc.ClientConn) (*tkcoordv1.UndoResponse, error) {
		return tkcoordv1.NewChargesClient(conn).Undo(ctx, req)
	})
}

// maxPollsPerConn is half the number of concurrent calls that a node accepts on one connection.
const maxPollsPerConn = 2048

// callPolling is callOnConn for a call that the node may hold. Such calls have connections of their own, so that any number of
// them leave room for renewals.
func callPolling[R any](ctx context.Context, n *nodePool, call func(*grpc.ClientConn) (R, error)) (R, error) {
	n.mu.Lock()
	number := 1
	for n.polls[number] >= maxPollsPerConn {
		number++
	}
	n.polls[number]++
	n.mu.Unlock()
	defer func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.polls[number]--
	}()
	return callOnConn(ctx, n, number, call)
}

// callOnConn calls call with the connection to the next node that has the given connKey.number. If the node is
// unavailable, the next RPC uses another node.
func callOnConn[R any](ctx context.Context, n *nodePool, number int, call func(*grpc.ClientConn) (R, error)) (none R, _ error) {
	n.mu.Lock()
	address := n.addressLocked()
	conn, err := n.connect(connKey{address: address, number: number})
	n.mu.Unlock()
	if err != nil {
		return none, err
	}
	res, err := call(conn)
	if isNodeFailure(ctx, err) {
		n.recordFailure(address, err)
	}
	return res, err
}

// endSequence sends an EndSequence RPC to one node.
func (n *nodePool) endSequence(ctx context.Context, req *tkcoordv1.EndSequenceRequest) error {
	_, err := callNode(ctx, n, req, tkcoordv1.EdgeClient.EndSequence)
	return err
}

// maxDecideResponseBytes bounds a response of Decide, in which every item may have a long error.
const maxDecideResponseBytes = 16 << 20

// openDecide opens a Decide stream to the node at address. The stream ends with ctx.
func (n *nodePool) openDecide(ctx context.Context, address string) (decideClient, error) {
	n.mu.Lock()
	conn, err := n.connect(connKey{address: address, forDecide: true})
	n.mu.Unlock()
	if err != nil {
		return nil, err
	}
	stream, err := tkcoordv1.NewEdgeClient(conn).Decide(ctx, grpc.MaxCallRecvMsgSize(maxDecideResponseBytes))
	if err != nil {
		return nil, err
	}
	// NB: Calling Context turns off gRPC's transparent retry, which WithDisableRetry leaves on. During
	// that retry, Recv waits for a new connection to the same node while it holds a mutex that Send
	// needs. In a test with testing/synctest, the clock then stops, and the test hangs.
	_ = stream.Context()
	return stream, nil
}

// errAttemptTimeout is the cause of a context from attemptContext whose own timeout has expired.
var errAttemptTimeout = fmt.Errorf("the node did not respond within Config.AttemptTimeout: %w", context.DeadlineExceeded)

// attemptContext returns the context for one request to one node. The context ends with ctx or
// after timeout. The node is sent only that timeout, and never the deadline of ctx, so an error
// that the node returns is never caused by the deadline of the SDK's caller.
func attemptContext(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(hiddenDeadline{ctx}, timeout, errAttemptTimeout)
}

// hiddenDeadline is a context that ends with its parent but does not report the parent's deadline.
type hiddenDeadline struct{ context.Context }

func (hiddenDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }

// isNodeFailure reports whether err, the result of a request with a context from attemptContext, is
// a reason to use another node. A request that ended because its caller stopped waiting is not.
func isNodeFailure(ctx context.Context, err error) bool {
	switch status.Code(err) {
	case codes.Unavailable:
		return !isCutOff(err)
	case codes.DeadlineExceeded:
		return ctx.Err() == nil || errors.Is(context.Cause(ctx), errAttemptTimeout)
	}
	return false
}

// skipNode forgets the leader and moves on to the next configured address. It is called after a
// node has sent an invalid response.
func (n *nodePool) skipNode() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.leader = ""
	n.next++
}

// pick returns the address to use next, and a connection to it.
func (n *nodePool) pick() (string, *grpc.ClientConn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	address := n.addressLocked()
	conn, err := n.connect(connKey{address: address})
	return address, conn, err
}

// address returns the address to use next.
func (n *nodePool) address() string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.addressLocked()
}

// addressLocked returns the leader's address or, while no leader is known, a configured one. It
// passes over the nodes that have just timed out, unless all have. n.mu must be held.
func (n *nodePool) addressLocked() string {
	if n.leader != "" {
		return n.leader
	}
	for range n.addresses {
		if !time.Now().Before(n.skipUntil[n.next%len(n.addresses)]) {
			break
		}
		n.next++
	}
	return n.addresses[n.next%len(n.addresses)]
}

// connect returns the connection for key, and creates it if necessary. n.mu must be held.
func (n *nodePool) connect(key connKey) (*grpc.ClientConn, error) {
	if n.closed {
		return nil, ErrClosed
	}
	if c, ok := n.conns[key]; ok {
		return c, nil
	}
	if len(n.conns) >= maxConns {
		n.closeStaleConns()
	}
	target := key.address
	if !strings.Contains(target, "://") {
		target = "passthrough:///" + target
	}
	c, err := grpc.NewClient(target, n.options...)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", key.address, err)
	}
	n.conns[key] = c
	return c, nil
}

// closeStaleConns closes the connections to former leaders that are not among the configured
// addresses. A Watch stream on such a connection is reopened at another node.
func (n *nodePool) closeStaleConns() {
	for key, c := range n.conns {
		if key.address != n.leader && !slices.Contains(n.addresses, key.address) {
			_ = c.Close() // Close fails only if the connection is already closed.
			delete(n.conns, key)
		}
	}
}

// recordFailure records that an RPC to address failed with err. If address is the leader or the
// current configured address, the pool moves on from it. If err names a different leader, that hint
// is passed to followLeader. An overloaded node is kept, because a detour through another node would
// only add to the leader's work.
func (n *nodePool) recordFailure(address string, err error) {
	if isBackpressure(reason.Of(err)) {
		return
	}
	leader := reason.Leader(err)
	n.mu.Lock()
	if n.leader == address {
		n.leader, n.avoided, n.avoidUntil = "", address, time.Now().Add(leaderAvoidTime)
	}
	if n.addresses[n.next%len(n.addresses)] == address {
		n.next++
	}
	timedOut := status.Code(err) == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
	if i := slices.Index(n.addresses, address); i >= 0 && timedOut {
		n.skipUntil[i] = time.Now().Add(timeoutSkipTime)
	}
	if timedOut && address == n.watched && n.cancelWatch != nil {
		n.cancelWatch() // A silent node delivers no recalls either.
	}
	n.mu.Unlock()
	if leader != "" && leader != address {
		n.followLeader(leader)
	}
}

// setWatch records that the node at address serves the Watch stream, which cancel ends.
func (n *nodePool) setWatch(address string, cancel context.CancelFunc) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.watched, n.cancelWatch = address, cancel
}

// followLeader directs future RPCs to the given leader address. It ignores the address of a leader
// to which an RPC failed recently, because that address may be reachable only from other nodes.
func (n *nodePool) followLeader(leader string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	isAvoided := leader == n.avoided && time.Now().Before(n.avoidUntil)
	if leader == n.leader || isAvoided {
		return
	}
	n.log.Debug("following the leader", "node", leader)
	n.leader = leader
}

func (n *nodePool) close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.closed = true
	var errs []error
	for key, c := range n.conns {
		errs = append(errs, c.Close())
		delete(n.conns, key)
	}
	return errors.Join(errs...)
}
