package host

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
	"google.golang.org/grpc"
)

// clusterName is that of every root of the suite. Runs cannot meet: they have
// addresses of their own.
const clusterName = "tkjepsen"

// A Node is a host that runs tkcoord.
type Node struct {
	*Process
	FaultFile *faulthook.File // its clocks and its log store

	// GRPCAddr is the gRPC address that edges and other nodes use, through whatever
	// faults there are.
	GRPCAddr string
	// DataDir is the directory of its log and snapshots.
	DataDir string
	// Direct and HTTP are the addresses that the harness uses, see Cluster.Dial.
	Direct, HTTP string

	cluster *Cluster
	disk    *Disk // nil if Data is a directory like any other
	place   place
	gossip  string // address that is advertised
	site    string // "" for a node of a root that is not spread
	tls     []string

	mu     sync.Mutex // guards the rest
	extra  []string   // flags for lives to come
	binary string     // program of lives to come
	conn   *grpc.ClientConn
}

// openNode makes the i-th node. Close undoes it.
func (c *Cluster) openNode(i int) (*Node, error) {
	name := fmt.Sprintf("%sn%d", c.Prefix(), i+1)
	p, err := c.net.node(c.firstNode+i, name)
	if err != nil {
		return nil, err
	}
	dir, err := c.hostDir(name)
	if err != nil {
		return nil, err
	}
	n := &Node{
		FaultFile: faulthook.NewFile(filepath.Join(dir, "faults.json")),
		GRPCAddr:  at(p.public, portCalls),
		DataDir:   filepath.Join(dir, "data"),
		Direct:    at(p.listen, portCalls),
		HTTP:      at(p.listen, portHTTP),
		cluster:   c, place: p, gossip: at(p.public, portGossip), site: c.siteOfNode(i),
	}
	if c.cfg.TLS {
		n.tls, err = c.certify(name, p)
		if err != nil {
			return nil, err
		}
	}
	n.Process, err = c.process(name, dir, p, n.argv, c.cfg.Env)
	if err != nil || !c.cfg.Disks {
		return n, err
	}
	n.disk, err = OpenDisk(c.cfg.RunID, name, dir)
	if err != nil {
		return n, errors.Join(err, n.Close())
	}
	n.DataDir = filepath.Join(n.disk.dir, "data")
	return n, nil
}

// SetFlags replaces the flags that later lives get beside those of the
// configuration. The present life goes on as it is.
func (n *Node) SetFlags(flags ...string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.extra = flags
}

// SetBinary has later lives run another build of the program. The present life goes on
// as it is.
func (n *Node) SetBinary(path string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.binary = path
}

// argv is the command line of a node.
func (n *Node) argv(int) []string {
	c := &n.cluster.cfg
	argv := []string{
		c.Binary, "serve",
		"--node-id=" + n.Name(),
		"--cluster=" + n.cluster.Name(),
		"--data=" + n.DataDir,
		"--grpc=" + at(n.place.listen, portCalls),
		"--http=" + at(n.place.listen, portHTTP),
		"--advertise=" + n.place.public.String(),
		"--heartbeat=" + c.Heartbeat.String(),
		"--tick=" + c.Tick.String(),
	}
	if c.Standalone {
		argv = append(argv, "--standalone", "--policies="+c.Policies)
	} else {
		argv = append(argv, "--raft="+at(n.place.listen, portRaft), "--gossip="+at(n.place.listen, portGossip),
			"--join="+strings.Join(n.cluster.seeds(), ","))
	}
	if c.API || c.Standalone {
		argv = append(argv, "--api="+at(n.place.listen, portAPI))
	}
	if c.SpreadRoot {
		argv = append(argv, "--site="+n.site)
	}
	if !c.NoFaultHooks {
		argv = append(argv, "--fault-file="+n.FaultFile.Path())
	}
	if root := n.cluster.root; root != nil {
		argv = append(argv, "--parent="+strings.Join(root.Addresses(), ","))
	}
	if c.TLS {
		argv = append(argv, n.tls...)
	} else {
		argv = append(argv, "--insecure")
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.binary != "" {
		argv[0] = n.binary
	}
	// tkcoord refuses a repeated flag, so a flag of the cluster or the node replaces an earlier one of the same name.
	for _, flag := range slices.Concat(c.Flags, n.extra) {
		if name, _, hasValue := strings.Cut(flag, "="); hasValue {
			argv = slices.DeleteFunc(argv, func(earlier string) bool { return strings.HasPrefix(earlier, name+"=") })
		}
		argv = append(argv, flag)
	}
	return argv
}

// AwaitServing returns when the node of the present life serves. It fails if the node
// ends before, or advertises an address at which no fault would reach it.
func (n *Node) AwaitServing(ctx context.Context) error {
	line, err := n.AwaitListening(ctx)
	if err != nil {
		return err
	}
	advertised := []string{"grpc=" + n.GRPCAddr}
	if !n.cluster.cfg.Standalone {
		advertised = append(advertised, "raft="+at(n.place.public, portRaft), "gossip="+n.gossip)
	}
	for _, part := range advertised {
		if !strings.Contains(line+" ", " "+part+" ") {
			return fmt.Errorf("%s advertises %q, want %s in it: faults would pass it by", n.Name(), line, part)
		}
	}
	_, err = n.AwaitReady(ctx)
	return err
}

// EnsureRunning starts the node if it does not run, and returns when it serves.
func (n *Node) EnsureRunning(ctx context.Context) error {
	if err := n.Start(); err != nil && !errors.Is(err, ErrRunning) {
		return err
	}
	return n.AwaitServing(ctx)
}
