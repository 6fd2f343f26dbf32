package cli

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A peerState is the current state of a member of the lost cluster other than the node that is
// being recovered.
type peerState struct {
	name        string
	voter       bool
	running     bool // a process listens at one of the peer's addresses
	raftAddress string
	grpcAddress string // empty if it is not known
	res         *tkcoordv1.StatusResponse
	err         error // why the status request failed
}

// isEmpty reports whether the peer has responded, and has no log.
func (o peerState) isEmpty() bool { return o.res != nil && o.res.LastIndex == 0 }

func (o peerState) String() string {
	switch {
	case o.isEmpty():
		return "running with an empty data directory, and waiting to join"
	case o.res != nil:
		leader := "no leader"
		if o.res.Leader != nil {
			leader = "leader " + o.res.Leader.NodeId
		}
		return fmt.Sprintf("running, with entry %d of term %d and %s", o.res.LastIndex, o.res.LastTerm, leader)
	case o.running:
		return fmt.Sprintf("running, but did not report its status: %v", o.err)
	}
	return "does not answer at " + o.raftAddress
}

// surveyPeers requests the status of all other members of the lost cluster, and of the nodes at the
// client's addresses.
func surveyPeers(ctx context.Context, c *client, offline *transport.OfflineStore) []peerState {
	var others []transport.BackupMember
	for _, m := range offline.Members {
		if name, _, _ := strings.Cut(m.ServerID, "/"); m.ServerID != offline.Server {
			m.GRPCAddress = offline.Endpoints[name]
			others = append(others, m)
		}
	}
	return surveyMembers(ctx, c, offline.Machine.ClusterID(), others)
}

// surveyMembers requests the status of the given members of a cluster, and of the cluster's nodes
// at the client's addresses.
func surveyMembers(ctx context.Context, c *client, clusterID string, members []transport.BackupMember) []peerState {
	var all []peerState
	for _, m := range members {
		if name, _, _ := strings.Cut(m.ServerID, "/"); m.RaftAddress != "" {
			all = append(all, peerState{name: name, voter: m.Voter, raftAddress: m.RaftAddress, grpcAddress: m.GRPCAddress})
		}
	}
	var asked sync.WaitGroup
	for i := range all {
		o := &all[i]
		asked.Go(func() {
			o.running = isListening(ctx, o.raftAddress)
			if o.grpcAddress != "" {
				o.record(statusOfEach(ctx, c, []string{o.grpcAddress})[0])
			}
		})
	}
	results := statusOfEach(ctx, c, c.addrs)
	asked.Wait()
	for _, a := range results {
		i := slices.IndexFunc(all, func(o peerState) bool { return o.name == a.res.GetNodeId() })
		switch {
		case i >= 0:
			all[i].record(a)
		case a.res != nil && a.res.ClusterId == clusterID:
			all = append(all, peerState{name: a.res.NodeId, running: true, res: a.res})
		}
	}
	return all
}

// record stores the result of a status request, unless the response came from another node.
func (o *peerState) record(a statusResult) {
	if a.res != nil && a.res.NodeId == o.name {
		o.running, o.res = true, a.res
	} else if o.res == nil {
		o.err = a.err
	}
}

// isListening reports whether a process accepts TCP connections at an address.
func isListening(ctx context.Context, address string) bool {
	d := net.Dialer{Timeout: 2 * time.Second}
	conn, err := d.DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	_ = conn.Close() // nothing was sent
	return true
}

// unreadableAdvice says what to do about a node that accepts connections and does not report its
// status.
const unreadableAdvice = "if the nodes use TLS, add --tls-cert, --tls-key and --tls-ca; or else stop that node"

// checkOldClusterStopped returns an error if a node that may have the data of the given cluster is
// running.
func checkOldClusterStopped(ctx context.Context, c *client, clusterID string, members []transport.BackupMember) error {
	const forcing = "--force proceeds anyway, but two clusters may then grant the same budgets"
	var running, unreadable []string
	for _, o := range surveyMembers(ctx, c, clusterID, members) {
		switch {
		case o.running && o.res == nil:
			unreadable = append(unreadable, o.name)
		case o.res.GetClusterId() == clusterID && !o.isEmpty():
			running = append(running, o.name)
		}
	}
	switch {
	case len(running) > 0:
		return hint(fmt.Errorf("nodes of the old cluster are running: %s", strings.Join(running, ", ")),
			"nothing was changed. They have newer data: see tkcoord operator recover. To restore this snapshot, stop them first. %s",
			forcing)
	case len(unreadable) > 0:
		return hint(fmt.Errorf("a process runs at the address of %s, but its status cannot be read", strings.Join(unreadable, " and ")),
			"nothing was changed: %s. %s", unreadableAdvice, forcing)
	}
	return nil
}

// recoveryObjections returns the reasons why recovering the cluster from this node would be unsafe
// or unnecessary. generation is the generation of the node's state before the recovery.
func recoveryObjections(offline *transport.OfflineStore, generation uint64, others []peerState) (why []string) {
	object := func(format string, args ...any) { why = append(why, fmt.Sprintf(format, args...)) }
	member := slices.ContainsFunc(offline.Members, func(m transport.BackupMember) bool { return m.ServerID == offline.Server })
	if !member {
		object("node %s was no longer a member of the cluster when it stopped: its log may be out of date", offline.Node)
	}
	if offline.SupersededBy > 0 {
		object("the cluster was recovered already, without node %s, and has generation %s: clear the node's data directory and start it",
			offline.Node, generationText(offline.SupersededBy))
	}
	voters := 1
	var running, unreadable []string
	for _, o := range others {
		r := o.res
		sameCluster := r != nil && !o.isEmpty() && r.ClusterId == offline.Machine.ClusterID()
		if o.running && r == nil {
			unreadable = append(unreadable, o.name)
		}
		if o.voter {
			voters++
			if sameCluster && r.Generation <= generation { // A peer of a later generation would reject this node.
				running = append(running, o.name)
			}
		}
		switch {
		case !sameCluster:
		case r.Generation > generation && offline.SupersededBy > 0: // objected to above
		case r.Generation > generation:
			object("the cluster was recovered already, without node %s: clear its data directory and start it, and it joins", offline.Node)
		case r.Leader != nil:
			object("node %s answers and has a leader, %s: the cluster is not lost", o.name, r.Leader.NodeId)
		case cmp.Or(cmp.Compare(r.LastTerm, offline.LastTerm), cmp.Compare(r.LastIndex, offline.LastIndex)) > 0:
			object("node %s has a newer log, up to entry %d of term %d: recover that one", o.name, r.LastIndex, r.LastTerm)
		}
	}
	if len(unreadable) > 0 {
		object("a process runs at the address of %s, but its status cannot be read, so it may still have the cluster's data: %s",
			strings.Join(unreadable, " and "), unreadableAdvice)
	}
	if len(running) > 0 && len(running)+1 > voters/2 && offline.SupersededBy == 0 { // Superseded nodes elect no leader.
		object("with %s, which answers, this node is a majority of the %d voters: start it, and they elect a leader",
			strings.Join(running, " and "), voters)
	}
	return why
}
