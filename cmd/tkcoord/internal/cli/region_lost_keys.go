package cli

import (
	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// lostKeysHelp is a part of the help of the commands that give up a region's cluster.
const lostKeysHelp = `Only the lost cluster knew the latest usage of the keys that were delegated to
it. --choose says how they continue:

  safety   Each key counts as if the region had spent its whole half, until its
           window ends or it has refilled. That half is shown as assumed, and
           never as used. 'tkcoord policy release-assumed' gives it back
           later. This is the default.
  service  Each key continues from the region's latest report, and may exceed
           its limit once, by at most half of the limit.`

func registerLostKeysChoice(cmd *cobra.Command, choice *recoveryChoice) {
	cmd.Flags().Var(choice, "choose", "`priority` for the keys that were delegated to the lost region: safety (the default) or service")
}

// mayHaveKeys reports whether a region, which may be nil, may be the home of any key.
func mayHaveKeys(r *tkcoordv1.RegionStatus) bool {
	return r.GetDelegatedKeys() > 0 || r.GetMayHoldLostKeys()
}

// lostKeysText says what becomes of the delegated keys of a region whose cluster is given up. It returns "" if there are none.
func lostKeysText(r *tkcoordv1.RegionStatus, trustsReports bool) string {
	const risk = "If the region still runs, it keeps admitting its half of each, so their limits are exceeded by up to half, " +
		"in every window, until it reaches the parent again."
	switch {
	case !mayHaveKeys(r):
		return ""
	case r.MayHoldLostKeys:
		return wrapText("", "Region "+r.Name+" may be the home of keys that were delegated before the recovery. "+risk)
	}
	effect := "Each counts as if the region had spent its whole half, until its window ends or it has refilled. " +
		"That half is shown as assumed, and never as used. tkcoord policy release-assumed gives it back later, and " +
		"--choose service continues from the latest reports at once. "
	if trustsReports {
		effect = "Each continues from the latest report, and may exceed its limit once, by at most half. "
	}
	return wrapText("", "Region "+r.Name+" is the home of "+pluralize(r.DelegatedKeys, "key")+". "+effect+risk)
}
