package cli

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// completionTimeout bounds how long shell completion waits for the cluster. After a timeout no
// names are offered.
const completionTimeout = time.Second

// completePolicies completes the first maxArgs arguments with policy names, or all arguments if
// maxArgs is 0.
func (a *cli) completePolicies(maxArgs int) cobra.CompletionFunc {
	return a.completeNames(maxArgs, func(ctx context.Context, c *client) (all []string) {
		// A stale read needs no leader.
		res, err := fetchPolicies(ctx, c, &tkcoordv1.GetPoliciesRequest{Stale: true})
		if err != nil {
			return nil
		}
		for _, p := range res.Policies {
			all = append(all, p.Policy.GetName())
		}
		return all
	})
}

// completePlans completes a flag with the plans of the policy in the first argument.
func (a *cli) completePlans(cmd *cobra.Command, args []string, prefix string) ([]cobra.Completion, cobra.ShellCompDirective) {
	return a.completeNames(0, func(ctx context.Context, c *client) (all []string) {
		res, err := fetchPolicies(ctx, c, &tkcoordv1.GetPoliciesRequest{Stale: true})
		if err != nil || len(args) == 0 {
			return nil
		}
		for _, p := range res.Policies {
			if p.Policy.GetName() == args[0] {
				all = slices.Sorted(maps.Keys(p.Policy.GetPlans()))
			}
		}
		return all
	})(cmd, nil, prefix)
}

// completeNode completes the first argument with the names of the cluster's members.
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
		if err != nil { // NB: shell completion cannot display errors.
			return nil, cobra.ShellCompDirectiveNoFileComp
		}
		defer c.Close()
		c.timeout = min(c.timeout, completionTimeout)
		names := slices.DeleteFunc(fetch(cmd.Context(), c), func(name string) bool { return slices.Contains(args, name) })
		return names, cobra.ShellCompDirectiveNoFileComp
	}
}
