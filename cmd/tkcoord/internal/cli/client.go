package cli

import (
	"context"
	"errors"
	"fmt"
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

// A client asks a cluster through any of its nodes. Safe for concurrent use.
type client struct {
	addrs   []string
	timeout time.Duration
	creds   credentials.TransportCredentials
	token   credentials.PerRPCCredentials // nil: none

	mu    sync.Mutex // guards links
	conns map[string]*nodeConn
}

// connect reads the options of a command and returns a client for them. It
// connects at the first call.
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
	return &client{addrs: a.opts.addrs, timeout: a.opts.timeout, creds: creds, token: token, conns: make(map[string]*nodeConn)}, nil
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

// connectTimeout is how long one address may take to connect while there are others:
// at most two seconds, and short enough to try all of them within the timeout.
func (c *client) connectTimeout() time.Duration {
	return min(2*time.Second, c.timeout/time.Duration(max(2, len(c.addrs))))
}

// connection returns the connected link to an address.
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
	if err := l.waitReady(ctx, c.connectTimeout()); err != nil {
		c.mu.Lock()
		delete(c.conns, addr)
		c.mu.Unlock()
		_ = l.conn.Close() // it never was one
		return nil, err
	}
	return l, nil
}

// An retrySafety says what happens if a call is made twice.
type retrySafety int

const (
	retrySafe         retrySafety = iota // nothing: it only reads, or carries totals
	retryUnsafe                          // it may fail the second time because the first worked
	retryDeduplicated                    // nothing: it has an idempotency key, or is found done
)

// retryInterval is how long a client waits for an election before it asks all
// addresses again.
const retryInterval = 100 * time.Millisecond

// callCluster makes one call with the client's timeout. Addresses that do not connect,
// or whose node says that it cannot serve, are passed over for the next one, and
// a leader that a node names is asked next. While nodes answer but none leads,
// all are asked again until the timeout.
//
// A connection that breaks during the call leaves open whether it took effect:
// a call that repeats or counts is then made at another node, and one that
// changes something fails with errUnknownOutcome. So does one that counts if no
// node answers.
func callCluster[R any](ctx context.Context, c *client, e retrySafety, f func(context.Context, grpc.ClientConnInterface) (R, error)) (R, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	var lastRoundErr error // of the last full round
	maybeApplied := false  // perhaps, in one of them
	for {
		res, err := tryEachNode(ctx, c, e, maybeApplied, f)
		failed, unavailable := errors.AsType[*unavailableError](err)
		if err != nil && (unavailable || e == retrySafe) && ctx.Err() != nil && lastRoundErr != nil {
			return res, lastRoundErr // it says more than "timeout"
		}
		if !unavailable || !failed.nodeResponded {
			return res, err
		}
		lastRoundErr, maybeApplied = err, failed.maybeApplied
		select {
		case <-ctx.Done():
			if errors.Is(context.Cause(ctx), context.Canceled) {
				err = errInterrupted
			}
			return res, err
		case <-time.After(retryInterval):
		}
	}
}

// tryEachNode tries each address once. It returns *nobody if none took the call.
func tryEachNode[R any](
	ctx context.Context, c *client, e retrySafety, maybeApplied bool, f func(context.Context, grpc.ClientConnInterface) (R, error),
) (R, error) {
	var zero R
	failed := unavailableError{maybeApplied: maybeApplied}
	var tried []string
	for queue := slices.Clone(c.addrs); len(queue) > 0; {
		addr := queue[0]
		queue = queue[1:]
		if slices.Contains(tried, addr) {
			continue
		}
		tried = append(tried, addr)
		l, err := c.connection(ctx, addr)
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
		outcomeUnknown := why == "" || why == reason.OutcomeUnknown // perhaps
		code := status.Code(err)
		retryable := code == codes.Unavailable || code == codes.Unknown
		if !retryable || outcomeUnknown && e == retryUnsafe {
			return zero, explainRPCError(ctx, addr, c.timeout, e, err)
		}
		failed.nodeResponded = failed.nodeResponded || why != ""
		failed.maybeApplied = failed.maybeApplied || outcomeUnknown && e == retryDeduplicated
		failed.add(addr, describeRPCError(err))
		if leader != "" {
			queue = slices.Insert(queue, 0, leader)
		}
	}
	return zero, &failed
}

// unavailableError is the error of a call that no node answered. Nothing was changed,
// unless taken says that a call may have been counted.
type unavailableError struct {
	nodeResponded bool // some node answered, and can do no more for now
	maybeApplied  bool // a call that counts may have been counted
	addrs         []string
	errors        []error
}

func (n *unavailableError) add(addr string, err error) {
	n.addrs, n.errors = append(n.addrs, addr), append(n.errors, err)
}

func (n *unavailableError) Error() string {
	var parts []string
	for i, err := range n.errors { // if several say the same, show it once
		if slices.ContainsFunc(n.errors[:i], func(e error) bool { return e.Error() == err.Error() }) {
			continue
		}
		var who []string
		for j, addr := range n.addrs {
			if n.errors[j].Error() == err.Error() {
				who = append(who, addr)
			}
		}
		parts = append(parts, fmt.Sprintf("%s: %v", strings.Join(who, ", "), err))
	}
	text := strings.Join(parts, "; ")
	switch {
	case len(n.addrs) > 1 && n.nodeResponded:
		text = "no node can do it now: " + text
	case len(n.addrs) > 1:
		text = "no node answered: " + text
	}
	if n.maybeApplied {
		return errUnknownOutcome.Error() + ": " + text
	}
	if _, hinted := errors.AsType[hintedError](errors.Join(n.errors...)); !n.nodeResponded && !hinted {
		return text + " (is a node running there? --addr names others)"
	}
	if n.nodeResponded && len(n.addrs) > 1 {
		return text + " (tkcoord status shows more)"
	}
	return text
}

func (n *unavailableError) Unwrap() []error {
	if n.maybeApplied {
		return append([]error{errUnknownOutcome}, n.errors...)
	}
	return n.errors
}
