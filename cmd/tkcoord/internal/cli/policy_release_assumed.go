package cli

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newPolicyReleaseAssumedCommand(a *cli) *cobra.Command {
	var dryRun, yes bool
	cmd := &cobra.Command{
		Use:   "release-assumed POLICY",
		Short: "Give all keys of a policy back their assumed usage",
		Long: `Give all keys of a policy back their assumed usage in the current windows.

Units are assumed if the cluster cannot know whether they were admitted: the
credits of a process that has crashed, Fleet leases, the half of a lost home
region, the credits that were leased before a recovery, and the estimates of
keys in the sketch. They count against the limit, but not as used.

Those that were in fact admitted can be admitted a second time after the
release. The command shows how many that may be, and asks for confirmation. A
release cannot be undone. It covers the policy's windows and shared count, and
changes no ended period. Release a policy of the root at the root.`,
		Example: `  tkcoord policy release-assumed api --dry-run
  tkcoord policy release-assumed api --yes`,
		Args: wantArgs(1, 1, "one POLICY"),
	}
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "only show what would be released")
	registerYes(cmd, &yes)
	return a.withKeySession(cmd, false, func(s *keySession, _ []string) error {
		req := &tkcoordv1.ReleaseAssumedRequest{Policy: s.policy, ValidateOnly: true}
		res, err := callKeysPatiently(s, retrySafe, req, tkcoordv1.KeysClient.ReleaseAssumed)
		if err != nil {
			return err
		}
		if dryRun || res.Risk == "" {
			return s.showReleased("would release", res)
		}
		if !yes {
			fmt.Fprint(s.stderr, releasedText("This releases", res))
		}
		if err := a.confirm(cmd.Context(), yes, "Release the assumed usage?"); err != nil {
			return err
		}
		req.ValidateOnly = false
		res, err = callKeysPatiently(s, retrySafe, req, tkcoordv1.KeysClient.ReleaseAssumed)
		if err != nil {
			return err
		}
		return s.showReleased("released", res)
	})
}

func (s *keySession) showReleased(verb string, res *tkcoordv1.ReleaseAssumedResponse) error {
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, jsonv1.AssumedReleasedOf(res))
	}
	return s.print("%s", releasedText(verb, res))
}

// releasedText describes a release and its risk.
func releasedText(verb string, res *tkcoordv1.ReleaseAssumedResponse) string {
	const later = "The credits of a crashed holder stay leased until its session has ended, and can be released only then."
	if res.Risk == "" {
		return "nothing to release: no key has assumed usage\n" + wrapText("", later)
	}
	summary := fmt.Sprintf("%s %s of %s\n", verb, pluralize(res.Units, "assumed unit"), pluralize(res.Keys, "key"))
	return summary + wrapText("", oneLine(res.Risk)+" "+later)
}
