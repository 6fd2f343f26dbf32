package cli

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyShadowCommand(a *cli) *cobra.Command {
	return a.completeShadowSwitch(true, &cobra.Command{
		Use:   "shadow NAME...",
		Short: "Stop enforcing policies, and report what they would deny",
		Long: `Put policies into shadow mode, in one atomic change. Such a policy counts as
usual and denies nothing. 'tkcoord top' shows what it would have denied. A name
such as api@second selects one window of a policy.

The command sets the key shadow in the cluster's copy of the policies. Set it in
your policy file too, or the next 'tkcoord policy apply' reverts the change.`,
		Example: `  tkcoord policy shadow api
  tkcoord policy shadow api@second uploads --yes`,
	})
}

func newPolicyEnforceCommand(a *cli) *cobra.Command {
	return a.completeShadowSwitch(false, &cobra.Command{
		Use:   "enforce NAME...",
		Short: "End the shadow mode of policies",
		Long: `Enforce policies that are in shadow mode, in one atomic change. They keep their
counts and blocks, so keys that are over their limits are denied at once. A name
such as api@second selects one window of a policy.

The command removes the key shadow from the cluster's copy of the policies.
Remove it from your policy file too, or the next 'tkcoord policy apply' reverts
the change.`,
		Example: `  tkcoord policy enforce api
  tkcoord policy enforce api@second uploads --yes`,
	})
}

// completeShadowSwitch makes cmd the command that sets the key shadow of the named policies to shadow.
func (a *cli) completeShadowSwitch(shadow bool, cmd *cobra.Command) *cobra.Command {
	var consent consentFlags
	cmd.Args, cmd.ValidArgsFunction = wantArgs(1, -1, "NAME..."), a.completePolicies(0)
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		c, err := a.connect(cmd)
		if err != nil {
			return err
		}
		defer c.Close()
		var invalid error
		p, err := newPreview(cmd.Context(), c, func(current []policy.Policy) []policy.Change {
			wanted := slices.Clone(current)
			for i := 0; i < len(names) && invalid == nil; i++ {
				invalid = setShadow(wanted, names[i], shadow)
			}
			return policy.Preview(current, wanted, false)
		})
		if err := cmp.Or(invalid, err); err != nil { // The cluster also refuses to preview an invalid change.
			return err
		}
		return a.applyPreview(cmd.Context(), c, p, consent)
	}
	consent.register(cmd)
	return cmd
}

// setShadow sets the field Shadow of the policy or window with the given name in all.
func setShadow(all []policy.Policy, name string, shadow bool) error {
	if err := checkNotRelayed(name); err != nil {
		return err
	}
	if i := slices.IndexFunc(all, func(p policy.Policy) bool { return p.Name == name }); i >= 0 {
		if shadow && all[i].Kind == policy.Domain {
			return hint(fmt.Errorf("policy %q: shadow mode does not apply to a domain", name),
				"set it in a rule, or in the policy that the rule names")
		}
		all[i].Shadow = shadow
		if err := all[i].Validate(); err != nil {
			return fmt.Errorf("policy %q: %w", name, err)
		}
		return nil
	}
	for i := range all {
		p := &all[i]
		windows := slices.Clone(p.Windows)
		window, ok := strings.CutPrefix(name, p.Name+policy.WindowSeparator)
		n := slices.IndexFunc(windows, func(w policy.Policy) bool { return w.Name == window })
		switch {
		case !ok || n < 0:
			continue
		case p.Shadow && !shadow:
			return fmt.Errorf("the window %q cannot be enforced while its policy %q is in shadow mode", name, p.Name)
		}
		windows[n].Shadow = shadow
		p.Windows = windows
		return nil
	}
	return hint(fmt.Errorf("no policy or window is named %q", name), "tkcoord policy get --counters lists the policies")
}

// shadowLabel returns the name of a policy for a table, with a mark if the policy is in shadow mode.
func shadowLabel(name string, shadow bool) string {
	if shadow {
		return name + " (shadow)"
	}
	return name
}
