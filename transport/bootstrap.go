package transport

import (
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// This file describes how a cluster is bootstrapped.
//
// A node with an empty disk cannot know whether it is new or has lost its disk. Therefore no node
// bootstraps a cluster by itself, whatever its settings are. Instead, an operator runs "tkcoord
// init" once, which sends the list of the initial voters to one node. That node is the initiator:
//
//		B1  The initiator generates a random cluster id. It sends PrepareBootstrap to every named
//		    node, and to every node that a named node sees in gossip. The request asks for a promise
//		    to take part in this bootstrap, and in no other one, for the next promiseTTL.
//		B2  A node promises only if it has no Raft state, knows of no node (alive or not) that has
//		    Raft state or belongs to a cluster, and has not promised another initiator. Until the
//		    promise expires, the node refuses Raft connections that state another cluster id.
//		B3  When all nodes have promised and the named nodes see each other, the initiator sends each
//		    named node the fsm.Bootstrap command with StageBootstrap. The command contains the
//		    cluster's initial settings and policies.
//		B4  The initiator alone bootstraps Raft, with the named nodes as voters, unless half of
//		    promiseTTL has passed. The other voters receive the Raft configuration through the log.
//		B5  The first leader proposes the staged command. All voters have the same command, so it
//		    does not matter which of them leads, or whether the initiator is still running.
//
// Two concurrent bootstraps cannot both succeed if a node of one sees a node of the other. Each
// bootstrap needs the promise of every node that its own nodes see. Such a node either refuses,
// because it has promised the other initiator or already has Raft state, or it promises and then
// refuses the other initiator.
//
// Promises are kept only in memory, so a node that restarts may promise a second initiator. If the
// node restarted before step B3, it rejects the StageBootstrap of the first initiator, which then
// aborts. An initiator also aborts in step B4 if half of promiseTTL has passed. If the first
// initiator was paused after that check and bootstraps Raft later, it finds no majority, because
// nodes that have promised another initiator refuse its connections.
//
// Nothing can prevent two bootstraps on the two sides of a partition. Both clusters raise an alarm
// when they discover each other; see gossip/nameconflict.go.

// promiseTTL is how long a promise binds a node.
const promiseTTL = 30 * time.Second

// A BootstrapConfig describes a cluster that Node.Bootstrap is to create.
type BootstrapConfig struct {
	Nodes []string // gRPC addresses of the first voters, including the node that is called
	// Settings may have a MaxStateBytes of 0, which selects the largest size that suits all nodes.
	Settings fsm.Settings
	Policies []policy.Policy
	// Local declares that Policies count only the requests of this cluster; see fsm.Policies. If it
	// is false and a named node has a parent, a bootstrap with policies is aborted.
	Local bool
	// By identifies the caller for the first audit record. It is zero if there is no caller to
	// record.
	By fsm.AuditNote
}

// A BootstrapResult describes the cluster that Node.Bootstrap created or found.
type BootstrapResult struct {
	ClusterID      string
	Nodes          []string // names of the voters
	AlreadyExisted bool     // an earlier call had already created the cluster
}

// ErrBootstrapAborted means that no cluster was bootstrapped and nothing was changed.
var ErrBootstrapAborted = errors.New("no cluster was bootstrapped")

// A PrepareRequest asks a node to promise that it takes part in a bootstrap.
type PrepareRequest struct {
	ClusterID       string   // id that the new cluster will have
	Initiator       string   // server id of the initiator
	GossipAddresses []string // gossip addresses of the nodes that have responded so far
	// Release is true if the initiator has aborted the bootstrap and the node should drop its
	// promise.
	Release bool
}

// A Promise is a node's response to a PrepareRequest. It describes the node, and binds the node
// unless Refusal is set.
type Promise struct {
	ServerID, Cluster        string
	GRPCAddress, RaftAddress string
	GossipAddress            string
	// Wall is the node's wall clock in Unix ms when it created the Promise.
	Wall clock.Millis
	// LogVersion is the newest log format that the node can read.
	LogVersion  uint32
	HasParent   bool  // the node was started with --parent
	NeverVotes  bool  // NodeConfig.NeverVotes
	MemoryBytes int64 // NodeConfig.MemoryBytes
	// Refusal is the reason why the node does not take part in the bootstrap, or "" if it does.
	Refusal string
	// ClusterID is the cluster to which the node already belongs, or "" if there is none. Members
	// are the server ids in the node's Raft configuration.
	ClusterID string
	Members   []string
	// Visible lists the other nodes that are present in this node's view of gossip.
	Visible []VisibleNode
}

// A VisibleNode is a node that the sender of a Promise currently sees in gossip.
type VisibleNode struct {
	ServerID    string
	GRPCAddress string // empty until that node has authenticated itself
}
