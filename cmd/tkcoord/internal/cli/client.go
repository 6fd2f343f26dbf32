package cli

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/reason"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// A client sends requests to a cluster through any of its nodes. It is safe for concurrent use.
type client struct {
	addrs   []string
	timeout time.Duration
	// hasDefaultTimeout is true if the user has not chosen the timeout.
	hasDefaultTimeout bool
	creds             credentials.TransportCredentials
	token             credentials.PerRPCCredentials // nil if there is no token

	mu    sync.Mutex // guards conns
	conns map[string]*nodeConn
}

// connect resolves the global options of cmd and returns a client for them. formats are the output
// formats that cmd supports besides table and json. The client does not dial until its first call.
func (a *cli) connect(cmd *cobra.Command, formats ...string) (*client, error) {
	if err := a.opts.resolve(cmd, formats...); err != nil {
		return nil, err
	}
	creds, err := a.opts.tls.credentials()
	if err != nil {
		return nil, err
	}
	token, err := a.opts.token()
	if err != nil {
		return nil, err
	}
	return &client{
		addrs: a.opts.addrs, timeout: a.opts.timeout, hasDefaultTimeout: !cmd.Flags().Changed("timeout"),
		creds: creds, token: token, conns: make(map[string]*nodeConn),
	}, nil
}

// Close closes all connections.
func (c *client) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	var errs []error
	for addr, l := range c.conns {
		errs = append(errs, l.conn.Close())
		delete(c.conns, addr)
	}
	return errors.Join(errs...)
}

// connectTimeout returns the time allowed for connecting to addr. It is short enough to try all
// addresses within c.timeout. It is at most two seconds, so that a node that hangs delays a command
// only briefly, unless the user has chosen a timeout and given no other address.
func (c *client) connectTimeout(addr string) time.Duration {
	share := c.timeout / time.Duration(max(2, len(c.addrs)))
	if !c.hasDefaultTimeout && slices.Equal(c.addrs, []string{addr}) {
		return share
	}
	return min(2*time.Second, share)
}

// connection returns an established connection to addr, and dials if there is none yet.
func (c *client) connection(ctx context.Context, addr string) (*nodeConn, error) {
	c.mu.Lock()
	l := c.conns[addr]
	if l == nil {
		var err error
		l, err = newNodeConn(addr, c.creds, c.token)
		if err != nil {
			c.mu.Unlock()
			return nil, err
		}
		c.conns[addr] = l
	}
	c.mu.Unlock()
	if err := l.waitReady(ctx, c.connectTimeout(addr)); err != nil {
		c.mu.Lock()
		delete(c.conns, addr)
		c.mu.Unlock()
		_ = l.conn.Close() // it was never established
		return nil, err
	}
	return l, nil
}

// A retrySafety says whether an RPC may be sent again after an attempt whose outcome is unknown.
type retrySafety int

const (
	// retrySafe marks an RPC that only reads or that carries totals, so that repeating it has no
	// effect.
	retrySafe retrySafety = iota
	// retryUnsafe marks an RPC whose second attempt may fail because the first one succeeded.
	retryUnsafe
	// retryDeduplicated marks an RPC that changes state but takes effect only once, because it has
	// an idempotency key or because the cluster recognizes that the change was already made.
	retryDeduplicated
)

// retryInterval is how long a client waits for an election before it tries all addresses again.
const retryInterval = 100 * time.Millisecond

// callCluster makes one RPC, f, within the client's timeout. If an address is unreachable or its
// node cannot serve, callCluster tries the next address, or the leader if the node names one. As
// long as nodes respond but there is no leader, it tries all addresses again until the timeout.
//
// If a connection breaks during the RPC, the outcome is unknown. A retrySafe or retryDeduplicated
// RPC is then sent to another node, and a retryUnsafe RPC fails with errUnknownOutcome. A
// retryDeduplicated RPC also fails with errUnknownOutcome if no other node serves it.
func callCluster[R any](
	ctx context.Context, c *client, e retrySafety, f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	return callClusterWithin(ctx, c, c.timeout, 0, e, f)
}

// restartGrace is how long a command that makes decisions waits for a node that may be restarting.
// The client packages wait equally long.
const restartGrace = 3 * time.Second

// callAcrossRestart is like callCluster, but also tries again for up to restartGrace while no node
// responds. Other commands report at once that no node is running.
func callAcrossRestart[R any](
	ctx context.Context, c *client, e retrySafety, f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	return callClusterWithin(ctx, c, c.timeout, restartGrace, e, f)
}

// scanTimeout is the default timeout of an RPC whose duration grows with the cluster's state. It is long because
// nodes throttle such work.
const scanTimeout = 4 * time.Minute

// scanCluster is like callCluster, for an RPC that may visit all keys. Unless the user has chosen a timeout, a node
// gets scanTimeout to respond. The search for a node that can serve still ends after the client's timeout.
func scanCluster[R any](
	ctx context.Context, c *client, e retrySafety, f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	if c.hasDefaultTimeout {
		return callClusterWithin(ctx, c, max(c.timeout, scanTimeout), 0, e, f)
	}
	return callCluster(ctx, c, e, f)
}

// callClusterWithin implements callCluster with a timeout that is at least the client's. For the time
// grace, it tries again even if no node responds.
func callClusterWithin[R any](
	ctx context.Context, c *client, timeout, grace time.Duration, e retrySafety,
	f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	graceEnd := time.Now().Add(grace)
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	retrying, stopRetrying := context.WithTimeout(ctx, c.timeout)
	defer stopRetrying()
	var lastRoundErr error // the error of the last complete round
	maybeApplied := false  // an earlier round may have taken effect
	for {
		res, err := tryEachNode(ctx, c, timeout, e, maybeApplied, f)
		failed, unavailable := errors.AsType[*unavailableError](err)
		mayRetry := err != nil && (unavailable || e == retrySafe)
		if mayRetry && contextHasEnded(ctx) && lastRoundErr != nil {
			return res, lastRoundErr // more informative than a timeout
		}
		awaitsRestart := unavailable && time.Now().Before(graceEnd) && slices.ContainsFunc(failed.errors, mayBeRestarting)
		if !unavailable || !failed.nodeResponded && !awaitsRestart {
			return res, err
		}
		lastRoundErr, maybeApplied = err, failed.maybeApplied
		select {
		case <-retrying.Done():
			if errors.Is(context.Cause(ctx), context.Canceled) {
				err = errInterrupted
			}
			return res, err
		case <-time.After(retryInterval):
		}
	}
}

// contextHasEnded reports whether ctx is done or its deadline has passed. An RPC can fail at the deadline
// before the timer of ctx has fired.
func contextHasEnded(ctx context.Context) bool {
	deadline, hasDeadline := ctx.Deadline()
	return ctx.Err() != nil || hasDeadline && !time.Now().Before(deadline)
}

// tryEachNode makes one round of attempts, one for each address. Its error wraps an
// *unavailableError if no node served the RPC. timeout is that of ctx, and maybeApplied is true if an
// earlier round may have taken effect.
//
// Nodes that are not ready are tried last. Such a node may be cut off, and would then use up the timeout in waiting for
// a leader, or answer from a state that is out of date.
func tryEachNode[R any](
	ctx context.Context, c *client, timeout time.Duration, e retrySafety, maybeApplied bool,
	f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	var zero R
	failed := unavailableError{maybeApplied: maybeApplied}
	var tried, postponed []string
	for queue := slices.Clone(c.addrs); len(queue) > 0; {
		addr := queue[0]
		queue = queue[1:]
		if slices.Contains(tried, addr) {
			continue
		}
		l, err := c.connection(ctx, addr)
		mayPostpone := len(queue) > 0 && !slices.Contains(postponed, addr)
		if err == nil && mayPostpone && l.isUnready(ctx, c.connectTimeout(addr)) {
			queue, postponed = append(queue, addr), append(postponed, addr)
			continue
		}
		tried = append(tried, addr)
		if errors.Is(err, errInterrupted) {
			return zero, err
		}
		if err != nil {
			failed.add(addr, err)
			continue
		}
		res, err := f(ctx, l.conn)
		if err == nil {
			return res, nil
		}
		why, leader := reason.Of(err), reason.Leader(err)
		outcomeUnknown := reason.IsOutcomeUnknown(why)
		code := status.Code(err)
		retryable := code == codes.Unavailable && !isFinalRefusal(why) || code == codes.Unknown
		if !retryable || outcomeUnknown && e == retryUnsafe {
			return zero, explainRPCError(ctx, addr, timeout, e, err)
		}
		described := describeRPCError(err)
		failed.nodeResponded = failed.nodeResponded || why != ""
		failed.nodeAdvised = failed.nodeAdvised || hasHint(described)
		failed.maybeApplied = failed.maybeApplied || outcomeUnknown && e == retryDeduplicated
		failed.add(addr, described)
		if leader != "" {
			queue = slices.Insert(queue, 0, leader)
		}
	}
	return zero, failed.withHints()
}

// An unavailableError is the error of an RPC that no node served. The RPC had no effect, unless
// maybeApplied is set.
type unavailableError struct {
	// nodeResponded is true if at least one node responded that it cannot serve at the moment.
	nodeResponded bool
	// nodeAdvised is true if at least one such response had advice.
	nodeAdvised bool
	// maybeApplied is true if an attempt of a retryDeduplicated RPC may have taken effect.
	maybeApplied bool
	addrs        []string
	errors       []error
}

func (n *unavailableError) add(addr string, err error) {
	n.addrs, n.errors = append(n.addrs, addr), append(n.errors, err)
}

// An addressGroup is a text with the addresses to which it applies.
type addressGroup struct {
	addrs []string
	text  string
}

func (g addressGroup) String() string { return strings.Join(g.addrs, ", ") + ": " + g.text }

// groupAddresses returns one group for each distinct text that textsOf returns for the errors of the
// addresses, in the order of the addresses.
func (n *unavailableError) groupAddresses(textsOf func(error) []string) (groups []addressGroup) {
	for i, err := range n.errors {
		for _, text := range textsOf(err) {
			at := slices.IndexFunc(groups, func(g addressGroup) bool { return g.text == text })
			if at < 0 {
				at, groups = len(groups), append(groups, addressGroup{text: text})
			}
			groups[at].addrs = append(groups[at].addrs, n.addrs[i])
		}
	}
	return groups
}

// Error lists the error of each address, without the hints; see withHints.
func (n *unavailableError) Error() string {
	var parts []string
	for _, g := range n.groupAddresses(func(err error) []string { return []string{messageWithoutHints(err)} }) {
		parts = append(parts, g.String())
	}
	text := strings.Join(parts, "; ")
	switch {
	case len(n.addrs) > 1 && n.nodeResponded:
		text = "no node can serve the request now: " + text
	case len(n.addrs) > 1:
		text = "no node answered: " + text
	}
	if n.maybeApplied {
		return errUnknownOutcome.Error() + ": " + text
	}
	return text
}

// withHints returns n with the hints of all addresses, each of them once. A hint that does not apply to
// all addresses names those to which it does. General advice is added if no node has given any.
func (n *unavailableError) withHints() error {
	var hints []string
	for _, g := range n.groupAddresses(hintsOf) {
		if len(g.addrs) == len(n.addrs) {
			hints = append(hints, g.text)
		} else {
			hints = append(hints, g.String())
		}
	}
	reachedNode := n.nodeResponded || n.maybeApplied
	switch {
	case reachedNode && !n.nodeAdvised:
		hints = slices.Insert(hints, 0, "tkcoord status shows more")
	case len(hints) == 0:
		hints = []string{"is a node running there? use --addr for other nodes"}
	}
	return hintedError{n, hints}
}

func (n *unavailableError) Unwrap() []error {
	if n.maybeApplied {
		return append([]error{errUnknownOutcome}, n.errors...)
	}
	return n.errors
}
