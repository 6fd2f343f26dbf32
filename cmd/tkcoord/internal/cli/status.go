package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func newStatusCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:     "status",
		GroupID: groupCluster,
		Short:   "Show the members, the leader, the clock and the alarms",
		Long: `Show the members, the leader, the clock and the alarms of a cluster.

The command queries all addresses, and then all members that the first response
lists. Problems, such as unreachable nodes and policies that are on hold after a
recovery, are listed at the top, or under "conditions" in JSON output. The line
"sites" says whether the cluster survives the loss of any one site.

The exit code is 1 if no node responds, or if the cluster decides no requests,
because it has no reachable leader or its disks are full. The error then says
what to do.`,
		Example: `  tkcoord status
  tkcoord status --addr 192.0.2.1,192.0.2.2 --timeout 2s
  tkcoord status -o json | jq .conditions`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE:              func(cmd *cobra.Command, _ []string) error { return a.status(cmd) },
	}
}

func (a *cli) status(cmd *cobra.Command) error {
	c, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer c.Close()
	results, err := statusOfAll(cmd.Context(), c)
	if err != nil {
		return err
	}
	r := newStatusReport(results)
	if a.opts.output == formatJSON {
		return cmp.Or(writeJSON(a.stdout, r), r.checkDeciding())
	}
	return cmp.Or(r.write(a.stdout), r.checkDeciding())
}

// A statusResult is the result of a status request to one address.
type statusResult struct {
	addr string
	res  *tkcoordv1.StatusResponse // nil if the request failed
	err  error
	// accessDenied is true if a node responded but rejected the caller's credentials or role.
	accessDenied bool
}

// statusOfAll requests the status from every address of the client, and then from the remaining
// members that firstStatus lists. It fails if no node returns its status.
func statusOfAll(ctx context.Context, c *client) ([]statusResult, error) {
	results := statusOfEach(ctx, c, c.addrs)
	first := firstStatus(results)
	if first == nil {
		var failed unavailableError
		for _, s := range results {
			if s.accessDenied {
				// NB: if one node rejects the caller, the errors of the other addresses are
				// irrelevant.
				return nil, fmt.Errorf("%s: %w", s.addr, s.err)
			}
			failed.add(s.addr, s.err)
		}
		return nil, failed.withHints()
	}
	var others []string
	for _, m := range first.Members {
		known := slices.ContainsFunc(results, func(s statusResult) bool { return s.addr == m.GrpcAddress || s.res.GetNodeId() == m.NodeId })
		if !known && m.GrpcAddress != "" {
			others = append(others, m.GrpcAddress)
		}
	}
	return append(results, statusOfEach(ctx, c, others)...), nil
}

// statusOfEach requests the status from each address concurrently. It does not fail over, because
// the failure of a node is part of the result.
func statusOfEach(ctx context.Context, c *client, addrs []string) []statusResult {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	results := make([]statusResult, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() { results[i] = statusOf(ctx, c, addr) })
	}
	wg.Wait()
	return results
}

func statusOf(ctx context.Context, c *client, addr string) statusResult {
	l, err := c.connection(ctx, addr)
	if err != nil {
		return statusResult{addr: addr, err: err}
	}
	res, err := tkcoordv1.NewAdminClient(l.conn).Status(ctx, &tkcoordv1.StatusRequest{})
	if err != nil {
		return statusResult{
			addr:         addr,
			err:          describeRPCError(err),
			accessDenied: status.Code(err) == codes.PermissionDenied || status.Code(err) == codes.Unauthenticated,
		}
	}
	return statusResult{addr: addr, res: res}
}

// firstStatus returns the first response from a node of an initialized cluster. Failing that, it
// returns the first response from any node, or nil.
func firstStatus(results []statusResult) *tkcoordv1.StatusResponse {
	var first *tkcoordv1.StatusResponse
	for _, s := range results {
		if s.res.GetClusterId() != "" {
			return s.res
		}
		first = cmp.Or(first, s.res)
	}
	return first
}

// freshestStatus returns the most recent view of the cluster that firstStatus belongs to. It
// prefers the newest generation, then a leader, then the highest term, then the highest applied index. At
// least one result must have a response.
func freshestStatus(results []statusResult) *tkcoordv1.StatusResponse {
	b := firstStatus(results)
	for _, s := range results {
		if s.res != nil && s.res.ClusterId == b.ClusterId && isFresher(s.res, b) {
			b = s.res
		}
	}
	return b
}

func isFresher(a, b *tkcoordv1.StatusResponse) bool {
	if a.Generation != b.Generation { // The nodes that a recovery has left out may have higher terms.
		return a.Generation > b.Generation
	}
	if claimsLeadership(a) != claimsLeadership(b) {
		return claimsLeadership(a)
	}
	return cmp.Or(cmp.Compare(a.Term, b.Term), cmp.Compare(a.AppliedIndex, b.AppliedIndex)) > 0
}

// claimsLeadership reports whether the node that sent s considers itself the leader.
func claimsLeadership(s *tkcoordv1.StatusResponse) bool {
	return s.Leader != nil && s.Leader.NodeId == s.NodeId
}
