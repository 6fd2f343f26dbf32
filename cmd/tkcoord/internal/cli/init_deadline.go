package cli

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// maxBootstrapNotice is how far in the future the deadline of tkcoord init may be. A distant
// deadline would not protect the cluster.
const maxBootstrapNotice = 7 * 24 * time.Hour

// parseBootstrapDeadline parses the value of --until. A date means the end of that day in UTC.
func parseBootstrapDeadline(text string, now time.Time) (time.Time, error) {
	deadline, err := time.Parse(time.RFC3339, text)
	if day, dayErr := time.Parse(time.DateOnly, text); dayErr == nil {
		deadline, err = day.AddDate(0, 0, 1), nil
	}
	today := now.UTC().Format(time.DateOnly)
	if err != nil {
		return deadline, usagef("--until: got %q, want a date such as %s, or a time such as %sT12:00:00Z", text, today, today)
	}
	if deadline.Sub(now) > maxBootstrapNotice {
		return deadline, usagef("--until: got %s, want a time within the next 7 days, such as %s", text, today)
	}
	return deadline, nil
}

// bootstrapUntil bootstraps a cluster, unless the deadline that the value of --until names has passed.
func (a *cli) bootstrapUntil(ctx context.Context, c *client, req *tkcoordv1.BootstrapRequest, until string) error {
	now := time.Now()
	deadline, err := parseBootstrapDeadline(until, now)
	if err != nil {
		return err
	}
	if now.Before(deadline) {
		return a.bootstrap(ctx, c, req)
	}
	return a.reportExistingCluster(ctx, c, deadline)
}

// reportExistingCluster does what tkcoord init does after its deadline. It succeeds if a node
// belongs to a cluster, and never bootstraps one.
func (a *cli) reportExistingCluster(ctx context.Context, c *client, deadline time.Time) error {
	var unreachable error
	for _, s := range statusOfEach(ctx, c, c.addrs) {
		if s.err != nil {
			unreachable = fmt.Errorf("cannot tell whether the cluster exists: %s: %w", s.addr, s.err)
			continue
		}
		if s.res.ClusterId == "" || s.res.LastIndex == 0 {
			continue
		}
		var nodes []string
		for _, m := range s.res.Members {
			nodes = append(nodes, m.NodeId)
		}
		slices.Sort(nodes)
		return a.showBootstrapped(s.res.ClusterId, nodes, true)
	}
	if unreachable != nil {
		return unreachable
	}
	return hint(fmt.Errorf("the nodes are empty, and --until allowed a bootstrap only before %s", deadline.UTC().Format(time.RFC3339)),
		"if a cluster has lost its data, see tkcoord snapshot restore; for a new cluster, set --until to today")
}
