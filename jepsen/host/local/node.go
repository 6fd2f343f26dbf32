package local

import (
	"context"
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/jepsen/host"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

// statusTimeout bounds a status request, because a paused node never responds.
const statusTimeout = time.Second

// A Node is one "tkcoord serve" process. It keeps its addresses and its data when it is restarted.
type Node struct {
	*host.Process

	// GRPC and HTTP are the addresses of the node's listeners.
	GRPC, HTTP string
	// Conn is a connection to GRPC without TLS. It reconnects quickly after a restart of the node.
	Conn *grpc.ClientConn
}

// startNode starts a node that listens for gossip at the address gossip and joins the seeds.
func startNode(cfg Config, name, gossip string, seeds []string) (*Node, error) {
	addresses, err := reserveAddresses(3)
	if err != nil {
		return nil, err
	}
	n, raft := &Node{GRPC: addresses[0], HTTP: addresses[1]}, addresses[2]
	var flags, env []string
	if cfg.NodeSettings != nil {
		flags, env = cfg.NodeSettings(name)
	}
	membership := []string{"--raft=" + raft, "--gossip=" + gossip, "--join=" + strings.Join(seeds, ",")}
	if cfg.Standalone {
		membership = []string{"--standalone", "--policies=" + cfg.Policies}
	}
	argv := slices.Concat([]string{
		cfg.Binary, "serve", "--node-id=" + name, "--cluster=" + cfg.Name, "--data=" + filepath.Join(cfg.Dir, name),
		"--grpc=" + n.GRPC, "--http=" + n.HTTP,
	}, membership, flags)
	n.Process, err = host.StartProcess(host.Spec{
		Name: name, Argv: func(int) []string { return argv }, Env: env, Dir: cfg.Dir, Log: filepath.Join(cfg.Dir, name+".log"),
	})
	if err != nil {
		return nil, err
	}
	retry := backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 200 * time.Millisecond}
	n.Conn, err = grpc.NewClient("passthrough:///"+n.GRPC,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: statusTimeout}),
	)
	if err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

// Status returns the node's view of itself and of the cluster. It works only without TLS.
func (n *Node) Status(ctx context.Context) (*tkcoordv1.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	return tkcoordv1.NewAdminClient(n.Conn).Status(ctx, &tkcoordv1.StatusRequest{})
}

// reserveAddresses returns n loopback addresses whose ports stay free while a node is down.
func reserveAddresses(n int) ([]string, error) {
	var addresses []string
	for range n {
		address, err := ports.Reserve()
		if err != nil {
			return nil, err
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}
