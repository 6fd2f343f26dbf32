package cli

import "github.com/spf13/cobra"

func newOperatorCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("operator", "Change members and bounds, finish an upgrade, or recover",
		newMemberCommand(a), newBoundsCommand(a), newRaiseVersionCommand(a), newAcceptClockCommand(a), newAcceptGapsCommand(a),
		newDigestCommand(a), newRecoverCommand(a))
	cmd.GroupID = groupCluster
	cmd.Long = `Maintain and repair a cluster. 'tkcoord status' lists the members and shows the
cluster version and the clock, and 'tkcoord doctor' says which of these commands
a problem needs.`
	cmd.Example = `  tkcoord operator member transfer n2
  tkcoord operator bounds
  tkcoord operator recover --data tkcoord-data --dry-run`
	return cmd
}
