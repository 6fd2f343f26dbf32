package workload

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/memnet"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// A lossyNode is a cluster of one real node behind a proxy that loses every tenth response.
type lossyNode struct {
	address   string // address is the proxy's, on loopback.
	server    *server.Server
	log       memoryLog
	conn      *grpc.ClientConn // conn leads from the proxy to the node.
	responses atomic.Int64
}

type memoryLog struct{ *raft.InmemStore }

func (memoryLog) Close() error { return nil }

// startLossyNode starts a node with the given policies, and stops it when the test ends.
func startLossyNode(t *testing.T, policies []policy.Policy) *lossyNode {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	n := &lossyNode{address: listener.Addr().String(), log: memoryLog{raft.NewInmemStore()}}

	// In its in-memory network the node has the address that the proxy has in the real one. Clients
	// that follow the leader's advertised address therefore still go through the proxy.
	host := memnet.New(memnet.Config{}).NewHost("127.0.0.1")
	cfg := server.DefaultConfig()
	cfg.Network, cfg.GRPCAddress, cfg.RaftAddress, cfg.Node.Gossip.Bind = host, n.address, "127.0.0.1:1", "127.0.0.1:2"
	cfg.Node.ID, cfg.Node.DataDir = "n1", t.TempDir()
	cfg.Node.OpenDisk = func(store.Config) (store.Disk, error) {
		return store.Disk{Log: n.log, Snapshots: raft.NewInmemSnapshotStore()}, nil
	}
	cfg.Node.Fatal = func(err error) { t.Errorf("the node failed: %v", err) }
	n.server, err = server.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	n.conn, err = grpc.NewClient("passthrough:///"+n.address,
		grpc.WithContextDialer(host.Dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	proxy := grpc.NewServer(grpc.UnknownServiceHandler(n.forward))
	ended := make(chan error, 2)
	go func() { ended <- n.server.Run(context.Background()) }()
	go func() { ended <- proxy.Serve(listener) }()
	t.Cleanup(func() {
		proxy.Stop()
		n.server.Kill()
		if err := errors.Join(n.conn.Close(), <-ended, <-ended, n.server.Close()); err != nil {
			t.Error(err)
		}
	})

	bootstrap := transport.BootstrapConfig{Nodes: []string{n.address}, Settings: fsm.DefaultSettings(), Policies: policies}
	if _, err := n.server.Node().Bootstrap(t.Context(), bootstrap); err != nil {
		t.Fatal(err)
	}
	if err := n.server.WaitReady(t.Context()); err != nil {
		t.Fatal(err)
	}
	return n
}

// forward relays one unary or server-streaming call. It does not need to know the message types,
// because an Empty message keeps all fields as unknown fields.
func (n *lossyNode) forward(_ any, client grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(client)
	md, _ := metadata.FromIncomingContext(client.Context())
	node, err := n.conn.NewStream(metadata.NewOutgoingContext(client.Context(), md), &grpc.StreamDesc{ServerStreams: true}, method)
	if err != nil {
		return err
	}
	message := new(emptypb.Empty)
	if err := client.RecvMsg(message); err != nil {
		return err
	}
	if err := node.SendMsg(message); err != nil {
		return err
	}
	header, err := node.Header()
	if err != nil {
		return err
	}
	if n.responses.Add(1)%10 == 0 {
		return status.Error(codes.Unknown, "the response was lost")
	}
	if err := client.SetHeader(header); err != nil {
		return err
	}
	for {
		if err := node.RecvMsg(message); err != nil {
			client.SetTrailer(node.Trailer())
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		if err := client.SendMsg(message); err != nil {
			return err
		}
	}
}

// committedLog returns the entries that the node has committed so far.
func (n *lossyNode) committedLog(t *testing.T) *raftlog.Log {
	t.Helper()
	log := &raftlog.Log{Committed: n.server.Node().Status().CommitIndex}
	for i := uint64(1); i <= log.Committed; i++ {
		var l raft.Log
		if err := n.log.GetLog(i, &l); err != nil {
			t.Fatalf("entry %d: %v", i, err)
		}
		log.Entries = append(log.Entries, raftlog.Entry{Index: i, Term: l.Term, Type: l.Type, Wall: l.AppendedAt.UnixNano(), Data: l.Data})
	}
	return log
}
