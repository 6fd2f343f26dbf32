package cli

import (
	"context"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// completionTimeout is how long a shell waits for names at most. Without an answer there are none.
const completionTimeout = time.Second

// completePolicies offers the names of policies for the first arguments; most 0 is all.
func (a *cli) completePolicies(maxArgs int) cobra.CompletionFunc {
	return a.completeNames(maxArgs, func(ctx context.Context, c *client) (all []string) {
		res, err := fetchPolicies(ctx, c, &tkcoordv1.GetPoliciesRequest{Stale: true}) // it needs no leader
		if err != nil {
			return nil
		}
		for _, p := range res.Policies {
			all = append(all, p.Policy.GetName())
		}
		return all
	})
}

// completeNode offers the names of the members for the first argument.
func (a *cli) completeNode() cobra.CompletionFunc {
	return a.completeNames(1, func(ctx context.Context, c *client) (all []string) {
		for _, m := range firstStatus(statusOfEach(ctx, c, c.addrs)).GetMembers() {
			all = append(all, m.NodeId)
		}
		return all
	})
}

func (a *cli) completeNames(maxArgs int, fetch func(context.Context, *client) []string) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
		if maxArgs > 0 && len(args) >= maxArgs {
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		c, err := a.connect(cmd)
		if err != nil { // NB: a shell has no place for it
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer c.Close()
		c.timeout = min(c.timeout, completionTimeout)
		names := slices.DeleteFunc(fetch(cmd.Context(), c), func(name string) bool { return slices.Contains(args, name) })
		return names, cobra.ShellCompDirectiveNoFileComp
	}
}
