package transport

import (
	"errors"
	"time"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// How a cluster is founded.
//
// A node with an empty disk cannot know whether it is new or has lost its disk.
// So no node founds a cluster by itself, whatever its settings are. Instead
// somebody tells one node, once, of which nodes the cluster shall consist. That
// node is the founder:
//
//	F1  It draws the id of the new cluster and asks every named node, and every
//	    node that one of them sees, for a pledge: to take part in this founding
//	    and in no other for the next promiseTTL.
//	F2  A node pledges only if it is empty, sees nobody, present or gone, that
//	    holds state or is of a cluster, and has pledged itself to no other
//	    founding. Until its time is up it talks raft only to nodes that say the
//	    id it pledged itself to.
//	F3  When all have pledged, and the named ones see each other, the founder
//	    hands each of them the Genesis: what the cluster begins with.
//	F4  Then it bootstraps raft, alone, with the named nodes as voters, unless
//	    half of promiseTTL has gone by. The others are elected from and get their
//	    log from it.
//	F5  Whoever leads first puts the Genesis into the log. Each voter has the same
//	    one, so it does not matter who, nor whether the founder is still there.
//
// Why two foundings do not both succeed if a node of one sees a node of the
// other: Each founding needs the pledge of every node that its nodes see. That
// node has pledged to the other founding, or holds state by now, and refuses;
// or it pledges here, and refuses the other one.
//
// Pledges are kept in memory, so a node that restarts may pledge to somebody
// else. Then the first founder gives up after half of promiseTTL. If it was
// paused and bootstraps later, it finds no majority: nodes that have pledged to
// somebody else refuse its streams.
//
// Nothing can prevent two foundings on two sides of a partition. Both clusters
// raise an alarm when they meet, see gossip/nameconflict.go.

// promiseTTL is for how long a pledge binds a node.
const promiseTTL = 30 * time.Second

// A BootstrapConfig describes a new cluster.
type BootstrapConfig struct {
	Nodes    []string // gRPC addresses of the first voters, including the node that is called
	Settings fsm.Settings
	Policies []policy.Policy
	// Local declares Policies local, see fsm.Policies. Without it, nodes that have a parent refuse them.
	Local bool
	By    fsm.AuditNote // who founds it, for the first audit record; zero for nobody
}

// A BootstrapResult is the result of a founding.
type BootstrapResult struct {
	ClusterID      string
	Nodes          []string // names of the voters
	AlreadyExisted bool     // it had been founded by an earlier call
}

// ErrBootstrapAborted says that no cluster was founded, and nothing was changed.
var ErrBootstrapAborted = errors.New("no cluster was founded")

// A PrepareRequest asks a node to take part in a founding.
type PrepareRequest struct {
	ClusterID       string   // that the new cluster will have
	Initiator       string   // server id of the founder
	GossipAddresses []string // gossip addresses of the others
	Release         bool     // the founder gave up: the pledge ends
}

// A Promise is the answer to a PrepareRequest.
type Promise struct {
	ServerID, Cluster, Region string
	GRPCAddress, RaftAddress  string
	GossipAddress             string
	Wall                      clock.Millis
	LogVersion                uint32
	HasParent                 bool // the node was started with --parent
	// Refusal is why the node does not take part; "" if it does.
	Refusal string
	// ClusterID is the cluster that the node belongs to, "" for none. Members are
	// the server ids in its configuration, if it has one.
	ClusterID string
	Members   []string
	Visible   []VisibleNode
}

// A VisibleNode is a node that another one sees now.
type VisibleNode struct {
	ServerID    string
	GRPCAddress string // empty until that node has authenticated itself
}
