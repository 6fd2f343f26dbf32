package bench

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/ports"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// A cluster is three node processes on loopback.
type cluster struct {
	nodes []*child
	grpc  []string // addresses by node
	ids   []string
	conns map[string]*grpc.ClientConn
}

const bootPatience = 30 * time.Second

// startCluster starts the nodes, with further flags, and waits until all of them serve.
func startCluster(ctx context.Context, c *Config, name string, flags ...string) (_ *cluster, err error) {
	dir := filepath.Join(c.Dir, name)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	policies := filepath.Join(dir, "policies.yaml")
	text := fmt.Sprintf("version: 1\nlimiters:\n  %s: { strategy: fixedWindow, limit: 9007199254740991, period: %d }\n%s", benchPolicy, measuredWindow.Milliseconds(), checkPolicies+guardPolicies)
	if err := os.WriteFile(policies, []byte(text), 0o600); err != nil {
		return nil, err
	}
	cl := &cluster{conns: map[string]*grpc.ClientConn{}}
	ports, err := freePorts(4 * c.Nodes)
	if err != nil {
		return nil, err
	}
	at := func(i, door int) string { return fmt.Sprintf("127.0.0.1:%d", ports[4*i+door]) }
	var seeds []string
	for i := range c.Nodes {
		seeds = append(seeds, at(i, 2))
	}
	for i := range c.Nodes {
		id := fmt.Sprintf("n%d", i+1)
		n := &child{name: id, log: filepath.Join(dir, id+".log"), args: append([]string{
			c.Binary, "serve", "--node-id", id, "--cluster", name, "--data", filepath.Join(dir, id),
			"--grpc", at(i, 0), "--raft", at(i, 1), "--gossip", at(i, 2), "--http", at(i, 3),
			"--join", strings.Join(seeds, ","), "--log-level", "warn",
		}, flags...)}
		if _, err := n.start(ctx, bootPatience); err != nil {
			cl.stop()
			return nil, err
		}
		cl.nodes, cl.grpc, cl.ids = append(cl.nodes, n), append(cl.grpc, at(i, 0)), append(cl.ids, id)
	}
	if err := cl.listening(ctx); err != nil {
		cl.stop()
		return nil, err
	}
	found := exec.CommandContext(ctx, c.Binary, append([]string{"init", "--policies", policies}, cl.grpc...)...)
	if out, err := found.CombinedOutput(); err != nil {
		cl.stop()
		return nil, fmt.Errorf("found the cluster: %w: %s", err, out)
	}
	if err := cl.waitReady(ctx, bootPatience); err != nil {
		cl.stop()
		return nil, err
	}
	return cl, nil
}

// listening returns once every node takes connections.
func (cl *cluster) listening(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, bootPatience)
	defer cancel()
	for i, address := range cl.grpc {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		for ; err != nil; conn, err = new(net.Dialer).DialContext(ctx, "tcp", address) {
			if ctx.Err() != nil {
				return fmt.Errorf("%s does not listen: %w: %s", cl.ids[i], err, tail(cl.nodes[i].log))
			}
			time.Sleep(20 * time.Millisecond)
		}
		_ = conn.Close() // nothing was sent
	}
	return nil
}

// freePorts returns ports that stay free while a node is down.
func freePorts(n int) (all []int, err error) {
	for range n {
		port, err := ports.Row(1)
		if err != nil {
			return nil, err
		}
		all = append(all, port)
	}
	return all, nil
}

// dial returns the connection to an address.
func (cl *cluster) dial(address string) (*grpc.ClientConn, error) {
	if c, ok := cl.conns[address]; ok {
		return c, nil
	}
	c, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err == nil {
		cl.conns[address] = c
	}
	return c, err
}

// waitReady returns once every node serves.
func (cl *cluster) waitReady(ctx context.Context, patience time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for {
		waiting := ""
		for i := range cl.nodes {
			s, err := cl.status(ctx, i)
			switch {
			case err != nil:
				waiting = err.Error()
			case !s.Serving:
				waiting = cl.ids[i] + ": " + s.NotServingReason
			}
		}
		if waiting == "" {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("cluster not ready: %s", waiting)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

func (cl *cluster) status(ctx context.Context, i int) (*tkcoordv1.StatusResponse, error) {
	conn, err := cl.dial(cl.grpc[i])
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return tkcoordv1.NewAdminClient(conn).Status(ctx, &tkcoordv1.StatusRequest{})
}

// leader returns the index of the node that leads.
func (cl *cluster) leader(ctx context.Context) (int, error) {
	for {
		for i := range cl.nodes {
			if s, err := cl.status(ctx, i); err == nil && s.Leader.GetNodeId() == cl.ids[i] {
				return i, nil
			}
		}
		select {
		case <-ctx.Done():
			return 0, fmt.Errorf("no leader: %w", ctx.Err())
		case <-time.After(5 * time.Millisecond):
		}
	}
}

// cpu returns the time that all nodes have computed for.
func (cl *cluster) cpu() (sum time.Duration) {
	for _, n := range cl.nodes {
		sum += n.cpu()
	}
	return sum
}

// stop ends all nodes.
func (cl *cluster) stop() {
	for _, c := range cl.conns {
		_ = c.Close() // nothing is under way
	}
	for _, n := range cl.nodes {
		n.kill()
	}
}
