package cli

import (
	"crypto/rand"
	"errors"
	"strconv"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// addNameFlag defines a flag for a reference or the name of a window. The flag refuses an empty value, which is what an unset
// variable of a script gives.
func addNameFlag(cmd *cobra.Command, flag string, value *string, usage string) {
	cmd.Flags().Func(flag, usage, func(text string) error {
		if text == "" || !utf8.ValidString(text) {
			return errors.New("want a " + flag + " that is not empty, in valid UTF-8")
		}
		*value = text
		return nil
	})
}

// addChargedAtFlag defines --charged-at, whose value is either a time, which it stores in Unix ms, or "now".
func addChargedAtFlag(cmd *cobra.Command, chargedAt *int64, isNow *bool) {
	const usage = "the `time` of the charge in RFC 3339, the charged_at_ms of its decision, or now (required)"
	cmd.Flags().Func("charged-at", usage, func(text string) (err error) {
		*chargedAt, *isNow = 0, text == "now"
		if *isNow {
			return nil
		}
		*chargedAt, err = strconv.ParseInt(text, 10, 64)
		if err != nil {
			*chargedAt, err = parseLineTime("--charged-at", text)
		}
		if err != nil || text == "" || *chargedAt < 0 {
			return errors.New("want Unix milliseconds, a time such as 2026-01-31T14:05:00Z, or now")
		}
		return nil
	})
}

func newKeyRevokeCommand(a *cli) *cobra.Command {
	var plan, reference string
	cmd := &cobra.Command{
		Use:   "revoke POLICY KEY --reference ID",
		Short: "Take back a top-up, for example after a chargeback",
		Long: `Take back the top-up that has this reference. Units that the key has already
spent become a debt of the top-up's window or balance. If that window has ended,
the key loses nothing.

The command is safe to repeat, and a repeat of the top-up stays without effect.`,
		Example: `  tkcoord key revoke api ann --reference payment-1`,
		Args:    wantArgs(2, 2, "POLICY and KEY"),
	}
	addPlanFlag(cmd, &plan)
	addNameFlag(cmd, "reference", &reference, "the `ID` that the top-up was made with")
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		if reference == "" {
			return usagef("--reference is required; 'tkcoord key topups' lists the references")
		}
		req := &tkcoordv1.RevokeTopUpRequest{
			Policy: s.policy, Key: s.sentKey(args[0]), Shortened: s.shortened, Plan: plan,
			Reference: reference, IdempotencyKey: rand.Text(),
		}
		res, err := callKeys(s, retryDeduplicated, req, tkcoordv1.KeysClient.RevokeTopUp)
		if err != nil {
			return err
		}
		return s.showAdjustment("took back", res)
	})
}

func newKeyTopUpsCommand(a *cli) *cobra.Command {
	var reference string
	cmd := &cobra.Command{
		Use:   "topups POLICY [KEY]",
		Short: "List the top-ups that the cluster remembers",
		Long: `List the top-ups whose references the cluster remembers, sorted by key and
reference. A top-up is active until its window has ended or it is revoked.
The list includes the top-ups of other policies that share the counter.`,
		Example: `  tkcoord key topups api ann
  tkcoord key topups api --reference payment-1`,
		Args: wantArgs(1, 2, "POLICY, and optionally KEY"),
	}
	addNameFlag(cmd, "reference", &reference, "list only the top-ups with this `ID`")
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		req := &tkcoordv1.ListTopUpsRequest{Policy: s.policy, Shortened: s.shortened, Reference: reference, PageSize: fsm.MaxListedKeys}
		if len(args) > 0 {
			req.Key = new(s.sentKey(args[0]))
		}
		all := []jsonv1.TopUp{}
		for more := true; more; more = req.PageToken != "" {
			res, err := callKeysPatiently(s, retrySafe, req, tkcoordv1.KeysClient.ListTopUps)
			if err != nil {
				return err
			}
			for _, t := range res.TopUps {
				all = append(all, jsonv1.TopUpOf(t))
			}
			req.PageToken = res.NextPageToken
		}
		return s.showTopUps(all)
	})
}

func (s *keySession) showTopUps(all []jsonv1.TopUp) error {
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, jsonv1.TopUpPage{TopUps: all})
	}
	var t table
	t.row("KEY", "REFERENCE", "AMOUNT", "STATE", "MADE", "WINDOW")
	for _, x := range all {
		state := "active"
		if x.RevokedAtMs != 0 {
			state = "revoked"
		} else if x.WindowEnded {
			state = "ended"
		}
		t.row(x.Key, x.Reference, strconv.FormatInt(x.Amount, 10), state, formatSeconds(x.CreatedAtMs), x.Window)
	}
	return t.write(s.stdout)
}
