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

// An other is a node that the cluster had beside the one to recover, as it is now.
type other struct {
	name  string
	voter bool
	runs  bool   // something listens where it was
	at    string // its raft address
	res   *tkcoordv1.StatusResponse
	err   error // why it did not say what it has
}

func (o other) String() string {
	switch {
	case o.res != nil:
		leader := "no leader"
		if o.res.Leader != nil {
			leader = "leader " + o.res.Leader.NodeId
		}
		return fmt.Sprintf("runs, and has entry %d of term %d and %s", o.res.LastIndex, o.res.LastTerm, leader)
	case o.runs:
		return fmt.Sprintf("runs, and did not say what it has: %v", o.err)
	}
	return "does not answer at " + o.at
}

// askOthers asks all other members of a lost cluster what they have, and the addresses of
// the client.
func askOthers(ctx context.Context, c *client, left *transport.Remains) []other {
	var all []other
	for _, m := range left.Members {
		if m.ServerID != left.Server && m.RaftAddress != "" {
			name, _, _ := strings.Cut(m.ServerID, "/")
			all = append(all, other{name: name, voter: m.Voter, at: m.RaftAddress})
		}
	}
	var asked sync.WaitGroup
	for i := range all {
		o := &all[i]
		asked.Go(func() {
			o.runs = listens(ctx, o.at)
			if grpc := left.Doors[o.name]; grpc != "" {
				o.take(askStatus(ctx, c, []string{grpc})[0])
			}
		})
	}
	answers := askStatus(ctx, c, c.addrs)
	asked.Wait()
	for _, a := range answers {
		i := slices.IndexFunc(all, func(o other) bool { return o.name == a.res.GetNodeId() })
		switch {
		case i >= 0:
			all[i].take(a)
		case a.res != nil && a.res.ClusterId == left.Machine.ClusterID():
			all = append(all, other{name: a.res.NodeId, runs: true, res: a.res})
		}
	}
	return all
}

// take notes an answer.
func (o *other) take(a statusAnswer) {
	if a.res != nil && a.res.NodeId == o.name {
		o.runs, o.res = true, a.res
	} else if o.res == nil {
		o.err = a.err
	}
}

// listens reports whether something accepts connections at an address.
func listens(ctx context.Context, address string) bool {
	d := net.Dialer{Timeout: 2 * time.Second}
	conn, err := d.DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	_ = conn.Close() // nothing was said
	return true
}

// objections says what speaks against making a cluster out of a node. generation is that
// of its state before.
func objections(left *transport.Remains, generation uint64, others []other) (why []string) {
	object := func(format string, args ...any) { why = append(why, fmt.Sprintf(format, args...)) }
	member := slices.ContainsFunc(left.Members, func(m transport.BackupMember) bool { return m.ServerID == left.Server })
	if !member {
		object("node %s was no member of the cluster any more when it was stopped: its log may be old", left.Node)
	}
	voters := 1
	var running []string
	for _, o := range others {
		r := o.res
		ours := r == nil || r.ClusterId == left.Machine.ClusterID() // and not one with a new disk
		if o.voter {
			later := r != nil && r.Generation > generation // it would refuse this node
			voters++
			if o.runs && ours && !later {
				running = append(running, o.name)
			}
		}
		switch {
		case r == nil || !ours:
		case r.Generation > generation:
			object("the cluster was recovered already, without node %s: clear its data directory and start it, and it joins", left.Node)
		case r.Leader != nil:
			object("node %s answers and has a leader, %s: the cluster is not lost", o.name, r.Leader.NodeId)
		case cmp.Or(cmp.Compare(r.LastTerm, left.LastTerm), cmp.Compare(r.LastIndex, left.LastIndex)) > 0:
			object("node %s has a newer log, up to entry %d of term %d: recover that one", o.name, r.LastIndex, r.LastTerm)
		}
	}
	if len(running) > 0 && len(running)+1 > voters/2 {
		object("with %s, which answers, this node is a majority of the %d voters: start it, and they elect a leader",
			strings.Join(running, " and "), voters)
	}
	return why
}
