package transport

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/transport/internal/hraft"
	"github.com/tkcoord/tkcoord/transport/internal/ident"
)

// A standalone node is the only member of its cluster. It runs Raft and gossip like every node, but gives them no sockets, so no
// other node can join it. Its log and its state are those of any node.

// ErrHasOtherMembers means that a node was started as standalone, and that its cluster has other members.
var ErrHasOtherMembers = errors.New("its cluster has other members")

// standaloneRaftAddress is the address that a standalone node records for itself in the Raft configuration. RFC 2606 reserves the
// domain. The node replaces the address when it is started with a real one.
const standaloneRaftAddress = "standalone.invalid:1"

// removeSockets replaces the settings with which Raft and gossip reach other nodes.
func (c *NodeConfig) removeSockets() {
	c.RaftListener, c.RaftAddress = newIdleListener(), standaloneRaftAddress
	c.RaftDial = func(string, time.Duration) (net.Conn, error) {
		return nil, errors.New("a standalone node does not connect to other nodes")
	}
	c.Gossip.IsIsolated = true
}

// An idleListener is a net.Listener at which no connection ever arrives.
type idleListener struct {
	closed chan struct{}
	close  func()
}

func newIdleListener() idleListener {
	closed := make(chan struct{})
	return idleListener{closed, sync.OnceFunc(func() { close(closed) })}
}

func (l idleListener) Accept() (net.Conn, error) {
	<-l.closed
	return nil, net.ErrClosed
}

func (l idleListener) Close() error {
	l.close()
	return nil
}

func (idleListener) Addr() net.Addr { return &net.TCPAddr{} }

// checkAlone returns an error that wraps ErrHasOtherMembers if conf has another server than self, even one without a vote.
func checkAlone(self raft.ServerID, conf raft.Configuration) error {
	var others []string
	for _, s := range conf.Servers {
		if s.ID != self {
			others = append(others, ident.NodeName(s.ID))
		}
	}
	if len(others) > 0 {
		return fmt.Errorf("the node cannot run standalone, because %w: %s", ErrHasOtherMembers, strings.Join(others, ", "))
	}
	return nil
}

// CheckNoParent returns an error if the cluster of m is a region, whose nodes cannot run standalone.
func CheckNoParent(m *fsm.Machine) error {
	if m.Parent().Owner != "" {
		return errors.New("the node cannot run standalone, because its cluster is a region: start it with --parent instead")
	}
	return nil
}

// IsNew reports whether the data directory had no log when the node opened it.
func (n *Node) IsNew() bool { return !n.hadState }

// IsStandalone returns NodeConfig.IsStandalone.
func (n *Node) IsStandalone() bool { return n.cfg.IsStandalone }

// BootstrapAlone creates a cluster without policies whose only member is this node, unless the data directory already has a
// cluster. Run must be running.
func (n *Node) BootstrapAlone(ctx context.Context) error {
	if !n.IsNew() {
		return nil
	}
	settings := fsm.DefaultSettings()
	settings.MaxStateBytes = 0 // Bootstrap derives the maximum state size from the node's memory.
	_, err := n.Bootstrap(ctx, BootstrapConfig{Nodes: []string{n.cfg.GRPCAddress}, Settings: settings})
	if err != nil {
		return fmt.Errorf("bootstrap: %w", err)
	}
	return nil
}

// ReadOwner returns the name of the node that the data directory dir belongs to, or "" if that is unknown. isUnused is true if no node
// has opened dir yet. ReadOwner neither changes nor locks dir.
func ReadOwner(dir string) (name string, isUnused bool) {
	text, err := os.ReadFile(filepath.Join(dir, identityFile))
	return ident.NodeName(parseIdentity(string(text)).server), errors.Is(err, os.ErrNotExist)
}

// consensusLog returns the logger for the steps of Raft, such as elections. A standalone node goes through the same steps at each
// start, so it logs them only at the level debug. Warnings keep their level.
func (c *NodeConfig) consensusLog() *slog.Logger {
	if c.IsStandalone {
		return hraft.LowerToDebug(c.Log, slog.LevelInfo)
	}
	return c.Log
}
