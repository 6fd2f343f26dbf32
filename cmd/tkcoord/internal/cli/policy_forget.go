package cli

import (
	"slices"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/policy"
)

// consentFlags are the flags with which the user agrees to a change of policies and explains it.
type consentFlags struct {
	yes, forgetUsage bool
	message          string
}

func (f *consentFlags) register(cmd *cobra.Command) {
	registerYes(cmd, &f.yes)
	cmd.Flags().StringVarP(&f.message, "message", "m", "", "`text` that explains the change in the history and the audit log")
	cmd.Flags().BoolVar(&f.forgetUsage, "forget-usage", false, "accept that the change forgets the usage or the records of keys")
}

// isDestructive reports whether the plan deletes a policy.
func (p *plan) isDestructive() bool {
	return slices.ContainsFunc(p.Changes, func(c policy.Change) bool { return c.Kind == policy.Delete })
}
