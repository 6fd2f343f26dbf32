package host

import (
	"errors"
	"os"
	"path/filepath"

	"github.com/tkcoord/tkcoord/internal/testing/faulthook"
)

// duplicatePortOffset is how far the ports of a duplicate are from those of its node.
const duplicatePortOffset = 10

// Duplicate returns an empty node under the name of this one, as when a unit file is copied:
// on the same machine, with ports and a directory of its own. No fault comes between it
// and the others, and it is not among the cluster's nodes. remove kills it if it runs,
// and clears its directory.
func (n *Node) Duplicate() (duplicate *Node, remove func() error, err error) {
	c, p := n.cluster, n.place
	dir, err := c.hostDir(n.Name() + "-dup")
	if err != nil {
		return nil, nil, err
	}
	port := func(of int) string { return at(p.listen, of+duplicatePortOffset) }
	t := &Node{
		FaultFile: faulthook.NewFile(filepath.Join(dir, "faults.json")), DataDir: filepath.Join(dir, "data"),
		GRPCAddr: port(portCalls), Direct: port(portCalls), HTTP: port(portHTTP), gossip: port(portGossip),
		cluster: c, place: p, tls: n.tls,
	}
	t.SetFlags("--node-id="+n.Name(), "--grpc="+t.GRPCAddr, "--raft="+port(portRaft), "--gossip="+t.gossip, "--http="+t.HTTP,
		"--advertise="+p.listen.String())
	t.Process, err = c.process(n.Name()+"-dup", dir, p, t.argv, c.cfg.Env)
	if err != nil {
		return nil, nil, err
	}
	return t, func() error { return errors.Join(t.close(), os.RemoveAll(t.DataDir)) }, nil
}
