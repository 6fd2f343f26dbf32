package cli

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
)

// rollbackFlags select what tkcoord policy rollback restores.
type rollbackFlags struct {
	names []string
	local bool
}

func newPolicyRollbackCommand(a *cli) *cobra.Command {
	var flags rollbackFlags
	var consent consentFlags
	var dryRun bool
	cmd := &cobra.Command{
		Use:   "rollback VERSION",
		Short: "Restore the policies of an earlier version",
		Long: `Restore the policies of an earlier version, in one atomic change. Policies that
were added since are deleted. With --policy, only the named ones are restored.

A rollback is a change like any other: its preview is shown first, it needs the
same confirmation as 'policy apply', and it makes a new version, which can be
rolled back in turn. It restores definitions, and never the usage that an
earlier change has forgotten.

In a region, it restores the region's own policies. The root's policies are
rolled back at the root.`,
		Example: `  tkcoord policy rollback 7
  tkcoord policy rollback 7 --dry-run
  tkcoord policy rollback 7 --policy api --yes -m "the new limit is too low"`,
		Args:              wantArgs(1, 1, "one VERSION, as tkcoord policy history lists it"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			versions, err := parseVersions(args)
			if err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			p, err := a.previewRollback(cmd.Context(), c, versions[0], flags)
			if err != nil {
				return err
			}
			if dryRun {
				return a.showPreview(p)
			}
			return a.applyPreview(cmd.Context(), c, p, consent)
		},
	}
	a.registerPolicyFilter(cmd, &flags.names)
	cmd.Flags().BoolVar(&flags.local, "local", false, "in a region: also restore policies that were not applied with --local")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show the preview and change nothing")
	consent.register(cmd)
	return cmd
}

// previewRollback returns the preview that restores the cluster's own policies of a version.
func (a *cli) previewRollback(ctx context.Context, c *client, version uint64, flags rollbackFlags) (*preview, error) {
	old, err := fetchVersion(ctx, c, &version)
	if err != nil {
		return nil, err
	}
	current, err := fetchVersion(ctx, c, nil)
	if err != nil {
		return nil, err
	}
	selected, err := selectPolicies(flags.names, old.all, current.all)
	if err != nil {
		return nil, err
	}
	wasInherited, isInherited := old.inherited(), current.inherited()
	for _, name := range flags.names {
		if err := checkNotRelayed(name); err != nil {
			return nil, err
		}
		if wasInherited[name] || isInherited[name] {
			return nil, hint(fmt.Errorf("policy %q belongs to the root, or did so at version %d", name, version),
				"roll it back at the root; tkcoord region status shows the parent")
		}
	}
	if len(wasInherited)+len(isInherited) > 0 && len(flags.names) == 0 {
		fmt.Fprintln(a.stderr, "warning: the root's policies are left as they are: roll them back at the root")
	}
	isRestored := func(name string) bool { return selected(name) && !isInherited[name] }
	wanted := slices.Concat(
		slices.DeleteFunc(slices.Clone(current.all), func(p policy.Policy) bool { return isRestored(p.Name) }),
		slices.DeleteFunc(slices.Clone(old.all), func(p policy.Policy) bool { return !isRestored(p.Name) || wasInherited[p.Name] }),
	)
	wanted = slices.DeleteFunc(wanted, policy.Policy.IsRelayed) // Those policies follow the gateway, which is not rolled back.
	p, err := current.newPreview(ctx, c, policy.Preview(current.all, wanted, true))
	if err != nil {
		return nil, err
	}
	p.RollbackTo, p.Local = &version, flags.local || p.inRegion && old.declaresLocal(p.Changes)
	return p, p.checkRegions(ctx, c, nil)
}

// inherited returns the names of the root's policies in s.
func (s policySet) inherited() map[string]bool {
	names := map[string]bool{}
	for i, p := range s.Policies {
		if p.Inherited {
			names[s.all[i].Name] = true
		}
	}
	return names
}

// declaresLocal reports whether all policies that the changes add or update were applied with --local in s.
// Restoring them then needs no second confirmation.
func (s policySet) declaresLocal(changes []policy.Change) bool {
	undeclared := map[string]bool{}
	for i, p := range s.Policies {
		undeclared[s.all[i].Name] = !p.Local
	}
	return !slices.ContainsFunc(changes, func(c policy.Change) bool { return putsPolicy(c) && undeclared[c.Name] })
}

// checkNotRelayed returns an error if a relay manages the named policy, and so would soon undo a change of it.
func checkNotRelayed(name string) error {
	if strings.HasPrefix(name, policy.RelayPrefix) {
		return hint(fmt.Errorf("policy %q follows Envoy Gateway", name), "change its BackendTrafficPolicy instead")
	}
	return nil
}
