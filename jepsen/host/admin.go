package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/keepalive"
)

// requestTimeout bounds a request to one node, because a paused node does not respond.
const requestTimeout = time.Second

// Conn returns the harness's connection to a node's public services. It comes back
// by itself after the node was away.
func (n *Node) Conn() (*grpc.ClientConn, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.conn != nil {
		return n.conn, nil
	}
	retry := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 200 * time.Millisecond}
	conn, err := grpc.NewClient("passthrough:///"+n.Direct,
		grpc.WithTransportCredentials(n.cluster.Credentials()),
		grpc.WithContextDialer(n.cluster.Dial),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: requestTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 2 * time.Second}),
		grpc.WithDisableRetry(),
		grpc.WithDisableServiceConfig(),
	)
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", n.Name(), err)
	}
	n.conn = conn
	return conn, nil
}

// Status asks a node how it sees itself and the cluster.
func (n *Node) Status(ctx context.Context) (*tkcoordv1.StatusResponse, error) {
	conn, err := n.Conn()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return tkcoordv1.NewAdminClient(conn).Status(ctx, &tkcoordv1.StatusRequest{})
}

// ErrNotReady means that a node says that it should not be sent traffic, and why.
var ErrNotReady = errors.New("not ready")

// Ready reports why a node should not be sent traffic now, nil if it should. An error
// that is not ErrNotReady means that the node did not say.
func (n *Node) Ready(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.HTTP+"/readyz", nil)
	if err != nil {
		return err
	}
	client := http.Client{Transport: &http.Transport{
		DialContext:       func(ctx context.Context, _, address string) (net.Conn, error) { return n.cluster.Dial(ctx, address) },
		DisableKeepAlives: true,
	}}
	res, err := client.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	why, err := io.ReadAll(io.LimitReader(res.Body, 1<<10))
	if err != nil || res.StatusCode == http.StatusOK {
		return err
	}
	return fmt.Errorf("%s is %w: %s", n.Name(), ErrNotReady, strings.TrimSpace(string(why)))
}

// ErrNoLeader means that none of the nodes that respond is the leader.
var ErrNoLeader = errors.New("no node leads")

// Leader returns the leader of the newest term, or ErrNoLeader. It skips nodes that do not respond,
// so the result may be out of date.
func (c *Cluster) Leader(ctx context.Context) (*Node, error) {
	answers := make([]*tkcoordv1.StatusResponse, len(c.nodes))
	done := make(chan struct{})
	for i, n := range c.nodes {
		go func() {
			answers[i], _ = n.Status(ctx) // no response is nil
			done <- struct{}{}
		}()
	}
	for range c.nodes {
		<-done
	}
	var leader *Node
	var term uint64
	for i, a := range answers {
		if a != nil && a.RaftState == "Leader" && a.Term >= term {
			leader, term = c.nodes[i], a.Term
		}
	}
	if leader == nil {
		return nil, ErrNoLeader
	}
	return leader, nil
}

// TransferLeadership asks the leader to hand over to a node.
func (c *Cluster) TransferLeadership(ctx context.Context, to *Node) error {
	from, err := c.Leader(ctx)
	if err != nil {
		return err
	}
	conn, err := from.Conn()
	if err != nil {
		return err
	}
	_, err = tkcoordv1.NewAdminClient(conn).TransferLeadership(ctx, &tkcoordv1.TransferLeadershipRequest{NodeId: to.Name()})
	return err
}

func (n *Node) close() error {
	n.mu.Lock()
	conn := n.conn
	n.conn = nil
	n.mu.Unlock()
	var err error
	if conn != nil {
		err = conn.Close()
	}
	err = errors.Join(err, n.Close())
	if n.disk != nil {
		err = errors.Join(err, n.disk.Close())
	}
	return err
}
