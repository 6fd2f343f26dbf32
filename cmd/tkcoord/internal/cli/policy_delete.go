package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyDeleteCommand(a *cli) *cobra.Command {
	var consent consentFlags
	cmd := &cobra.Command{
		Use:   "delete NAME...",
		Short: "Delete policies",
		Long: `Delete the named policies in one atomic change.

` + consentHelp,
		Example: `  tkcoord policy delete api
  tkcoord policy delete api uploads --yes --forget-usage api,uploads`,
		Args:              wantArgs(1, -1, "NAME..."),
		ValidArgsFunction: a.completePolicies(0),
		RunE: func(cmd *cobra.Command, names []string) error {
			// In "--forget-usage api uploads", the flag takes a name that was meant as an argument.
			for _, element := range consent.forgetUsage {
				if slices.Equal(policy.Consent{element}.Uncovered(names), policy.Consent{}.Uncovered(names)) {
					return usagef("--forget-usage: %q covers none of the policies to delete, which are %s",
						element, strings.Join(quoted(names), ", "))
				}
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			p, err := previewDelete(cmd.Context(), c, names)
			if err != nil {
				return err
			}
			return a.applyPreview(cmd.Context(), c, p, consent)
		},
	}
	consent.register(cmd)
	return cmd
}

func previewDelete(ctx context.Context, c *client, names []string) (*preview, error) {
	missing := slices.Clone(names)
	p, err := newPreview(ctx, c, func(current []policy.Policy) []policy.Change {
		var stay []policy.Policy
		for _, p := range current {
			if slices.Contains(names, p.Name) {
				missing = slices.DeleteFunc(missing, func(n string) bool { return n == p.Name })
			} else {
				stay = append(stay, p)
			}
		}
		return policy.Compare(current, stay)
	})
	if err != nil {
		return nil, err
	}
	if len(missing) > 0 {
		return nil, hint(fmt.Errorf("no policy is named %s", strings.Join(quoted(missing), " or ")),
			"tkcoord policy get --counters lists the policies")
	}
	return p, nil
}

func quoted(names []string) []string {
	q := make([]string, len(names))
	for i, n := range names {
		q[i] = fmt.Sprintf("%q", n)
	}
	return q
}
