package cli

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"strconv"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newKeyCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("key", "Show and change the limit and the count of single keys",
		newKeyGetCommand(a), newKeyDenialsCommand(a), newKeyListCommand(a), newKeySetCommand(a), newKeyUnsetCommand(a),
		newKeyBlockCommand(a), newKeyUnblockCommand(a), newKeyResetCommand(a), newKeyTopUpCommand(a), newKeyTopUpsCommand(a),
		newKeyRevokeCommand(a), newKeyRefundCommand(a), newKeyImportCommand(a), newKeyExportCommand(a), newReservationCommand(a),
		newKeyPauseCommand(a))
	cmd.GroupID = groupPolicies
	cmd.Long = `Show and change single keys, such as the key of one customer. A key has one
count under a policy. Its record can give it a plan or a limit of its own, or
block it, and the key keeps its count when its limit changes.

Each change is written to the audit log, together with its key. Resets and
refunds are written only for a caller with the role support or operator, and
for a region. Pauses are never written.`
	cmd.Example = `  tkcoord key get api ann
  tkcoord key set api ann --limit 15
  tkcoord key topup api ann 3
  tkcoord key block api mallory --for 1h --note "scrapes the catalog"`
	return cmd
}

// A keySession is one run of a subcommand of tkcoord key.
type keySession struct {
	*cli
	cmd    *cobra.Command
	policy string
	client *client
	// secret is nil unless --pseudonym-secret-file is given.
	secret []byte
	// shortened is the value of --shortened.
	shortened bool
	// warned has the warnings of the cluster that have been printed.
	warned map[string]bool
}

// withKeySession completes a subcommand of tkcoord key whose first argument is a policy. run receives
// the other arguments. If takesKeys is true, the command gets the flag for pseudonyms.
func (a *cli) withKeySession(cmd *cobra.Command, takesKeys bool, run func(s *keySession, args []string) error) *cobra.Command {
	var secretFile string
	var shortened bool
	if takesKeys {
		cmd.Flags().StringVar(&secretFile, "pseudonym-secret-file", "",
			"`file` with the secret that the application gives to edge.Pseudonym; only the pseudonyms of the keys are sent")
		_ = cmd.MarkFlagFilename("pseudonym-secret-file")
		cmd.Flags().BoolVar(&shortened, "shortened", false, "the keys are the shortened forms of long keys, as lists show them")
	}
	if cmd.ValidArgsFunction == nil {
		cmd.ValidArgsFunction = a.completePolicies(1)
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		s := &keySession{cli: a, cmd: cmd, policy: args[0], shortened: shortened, warned: make(map[string]bool)}
		for _, arg := range args {
			if !utf8.ValidString(arg) {
				return usagef("got %q, want valid UTF-8", arg)
			}
		}
		var err error
		if cmd.Flags().Changed("pseudonym-secret-file") {
			s.secret, err = readPseudonymSecret(secretFile)
			if err != nil {
				return err
			}
		}
		s.client, err = a.connect(cmd)
		if err != nil {
			return err
		}
		defer s.client.Close()
		return run(s, args[1:])
	}
	return cmd
}

// readPseudonymSecret returns the content of a file without one final line break.
func readPseudonymSecret(path string) ([]byte, error) {
	secret, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("--pseudonym-secret-file: %w", err)
	}
	if line, ok := bytes.CutSuffix(secret, []byte("\n")); ok {
		secret = bytes.TrimSuffix(line, []byte("\r"))
	}
	if len(secret) == 0 {
		return nil, fmt.Errorf("--pseudonym-secret-file: %s is empty", path)
	}
	return secret, nil
}

// sentKey returns the name that a request has for a key that the user has given.
func (s *keySession) sentKey(key string) string {
	if s.secret != nil {
		return edge.Pseudonym(s.secret, key)
	}
	return key
}

// callKeys makes one call of the Keys service with callCluster, and prints the warnings of its response.
func callKeys[Q, R any](
	s *keySession, e retrySafety, req Q, method func(tkcoordv1.KeysClient, context.Context, Q, ...grpc.CallOption) (R, error),
) (R, error) {
	call := callCluster[R]
	if _, isList := any(req).(interface{ GetPageToken() string }); isList {
		call = scanCluster[R]
	}
	res, err := call(s.cmd.Context(), s.client, e, func(ctx context.Context, conn grpc.ClientConnInterface) (R, error) {
		return method(tkcoordv1.NewKeysClient(conn), ctx, req)
	})
	if changed, ok := any(res).(interface{ GetWarnings() []string }); ok {
		for _, warning := range changed.GetWarnings() {
			if !s.warned[warning] { // An import sends each change twice, first only to validate it.
				s.warned[warning] = true
				fmt.Fprint(s.stderr, wrapText("", "warning: "+oneLine(warning)))
			}
		}
	}
	return res, err
}

// addPlanFlag defines the flag for the plan that a key's requests name.
func addPlanFlag(cmd *cobra.Command, plan *string) {
	cmd.Flags().StringVar(plan, "plan", "", "`name` of the plan, if the application sends one with the key's requests")
}

func newKeyGetCommand(a *cli) *cobra.Command {
	var plan string
	var detailed bool
	cmd := &cobra.Command{
		Use:   "get [POLICY] KEY",
		Short: "Show the limit and the usage of a key, and why it is denied",
		Long: `Show the limit of a key and where the limit comes from, what the key has used
and has left, when its limit resets, which edges and regions have leased a part
of it, and whether a request would be allowed now. If not, the command says why,
when the next request is allowed, and what can be done about it.

Without a policy, the command shows one row for each policy that you may use,
and says whether that policy knows the key.

If the key is delegated to a region, the command names that home. The home shows
the current usage, and the root says how old its own figures are.

The command charges nothing. Its exit code is 0 for a denied key too. With
--detailed-exitcode, it is 3 if a request with a cost of 1 would be denied.`,
		Example: `  tkcoord key get api ann
  tkcoord key get ann
  tkcoord key get api ann -o json
  tkcoord key get api ann --detailed-exitcode >/dev/null && echo allowed`,
		Args: wantArgs(1, 2, "POLICY and KEY, or only KEY"),
	}
	cmd.Flags().BoolVar(&detailed, "detailed-exitcode", false, "exit with 3 if a request would be denied")
	addPlanFlag(cmd, &plan)
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		if len(args) == 0 && (plan != "" || detailed) {
			return usagef("--plan and --detailed-exitcode need POLICY and KEY")
		} else if len(args) == 0 {
			return s.lookUpKey(cmd.Flags().Arg(0))
		}
		req := &tkcoordv1.GetKeyRequest{Policy: s.policy, Key: s.sentKey(args[0]), Shortened: s.shortened, Plan: plan}
		res, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.GetKey)
		if err != nil {
			return err
		}
		report := jsonv1.KeyStatusOf(res.Status)
		if a.opts.output == formatJSON {
			err = writeJSON(a.stdout, report)
		} else {
			err = (*keyText)(&report).write(a.stdout)
		}
		if err == nil && detailed && !report.Allowed {
			return errNo
		}
		return err
	})
}

func newKeyResetCommand(a *cli) *cobra.Command {
	var plan string
	var yes bool
	cmd := &cobra.Command{
		Use:   "reset POLICY KEY",
		Short: "Give a key its whole limit again",
		Long: `Give back everything that a key has used, so that it has its whole limit again.
The key keeps its record, including a block: 'tkcoord key unblock' lifts that.
The command asks for confirmation unless --yes is given.`,
		Example: `  tkcoord key reset api ann --yes`,
		Args:    wantArgs(2, 2, "POLICY and KEY"),
	}
	addPlanFlag(cmd, &plan)
	registerYes(cmd, &yes)
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		if err := a.confirm(cmd.Context(), yes, "Forget the usage of key %q under policy %q?", args[0], s.policy); err != nil {
			return err
		}
		req := &tkcoordv1.ResetKeyRequest{
			Policy: s.policy, Key: s.sentKey(args[0]), Shortened: s.shortened, Plan: plan, IdempotencyKey: rand.Text(),
		}
		res, err := callKeys(s, retryDeduplicated, req, tkcoordv1.KeysClient.ResetKey)
		if err != nil {
			return err
		}
		return s.showAdjustment("gave back", res)
	})
}

func newKeyTopUpCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "topup POLICY KEY AMOUNT",
		Short: "Give a key more units in its current window",
		Long: `Give a key more units in its current window. What is left of them expires with
the window, except under a prepaid balance. A strategy without fixed windows,
such as gcra, has no top-ups.

Every top-up has a reference, by which it can be listed and revoked. Without
--reference, the command generates and prints one, so each run adds units. A
repeat with the same reference has no effect for at least 35 days. The same
reference with another amount is an error.`,
		Example: `  tkcoord key topup api ann 3
  tkcoord key topup api ann 500 --reference payment-1`,
	}
	var reference, window string
	addNameFlag(cmd, "reference", &reference, "your `ID` for this top-up, such as that of a payment")
	addNameFlag(cmd, "window", &window, "`name` of the further window to top up, instead of the policy's own limit")
	return a.withAmount(cmd, func(s *keySession, key, plan string, amount int64) error {
		req := &tkcoordv1.TopUpKeyRequest{
			Policy: s.policy, Key: key, Shortened: s.shortened, Amount: amount, Plan: plan, IdempotencyKey: rand.Text(),
			Reference: cmp.Or(reference, "cli-"+rand.Text()), Window: window,
		}
		res, err := callKeys(s, retryDeduplicated, req, tkcoordv1.KeysClient.TopUpKey)
		if errors.Is(err, errUnknownOutcome) {
			return hint(err, "run the command again with --reference %s, so that the top-up counts once", req.Reference)
		}
		if err != nil {
			return err
		}
		if home := res.Status.GetHome(); home.GetLacksChange() {
			s.warnOfPendingHomes(home.Region)
		}
		return s.showTopUp(req.Reference, res)
	})
}

func newKeyRefundCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "refund POLICY KEY AMOUNT --charged-at TIME",
		Short: "Give used units back to a key",
		Long: `Give units back to a key, for example those of requests that have failed. The
key gets at most as many units as it has used in the refunded window.

The refund goes into the windows that contain the time in --charged-at, and
corrects a period that has ended since. Use --charged-at now for the current
windows, if the refund belongs to no particular charge.

With --reference, a repeat has no effect for at least 35 days.`,
		Example: `  tkcoord key refund api ann 2 --charged-at now
  tkcoord key refund api ann 2 --reference j7 --charged-at 2026-01-31T14:05:00Z`,
	}
	var reference string
	var chargedAt int64
	var isNow bool
	addNameFlag(cmd, "reference", &reference, "your `ID` for this refund, such as that of a failed job")
	addChargedAtFlag(cmd, &chargedAt, &isNow)
	return a.withAmount(cmd, func(s *keySession, key, plan string, amount int64) error {
		if !cmd.Flags().Changed("charged-at") {
			return usagef("--charged-at is required: give the time of the charge, or now for the current windows")
		}
		req := &tkcoordv1.RefundKeyRequest{
			Policy: s.policy, Key: key, Shortened: s.shortened, Amount: amount, Plan: plan, IdempotencyKey: rand.Text(),
			Reference: reference, ChargedAtMs: chargedAt, Now: isNow,
		}
		res, err := callKeys(s, retryDeduplicated, req, tkcoordv1.KeysClient.RefundKey)
		if err != nil {
			return err
		}
		return s.showAdjustment("gave back", res)
	})
}

// withAmount completes a command that takes the arguments POLICY, KEY and AMOUNT.
func (a *cli) withAmount(cmd *cobra.Command, run func(s *keySession, key, plan string, amount int64) error) *cobra.Command {
	var plan string
	addPlanFlag(cmd, &plan)
	badAmount := func(text string) error {
		return usagef("AMOUNT: got %s, want a whole number from 1 to %d", text, escrow.MaxCredits)
	}
	cmd.Args = wantArgs(3, 3, "POLICY, KEY and AMOUNT")
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		// The flag parser takes a negative amount for a list of one-letter flags.
		if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
			if letters := unknown.GetSpecifiedShortnames(); letters != "" && letters[0] >= '0' && letters[0] <= '9' {
				return badAmount("-" + letters)
			}
		}
		return explainFlagError(cmd, err)
	})
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		amount, err := strconv.ParseInt(args[1], 10, 64)
		if err != nil || amount < 1 || amount > int64(escrow.MaxCredits) {
			return badAmount(args[1])
		}
		return run(s, s.sentKey(args[0]), plan, amount)
	})
}

// showAdjustment prints the result of a revocation, a reset or a refund.
func (s *keySession) showAdjustment(verb string, res jsonv1.AdjustmentResponse) error {
	report := jsonv1.KeyAdjustedOf(res)
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, report)
	}
	return s.showChange(summarizeAdjustment(verb, &report), report.Status)
}

// showTopUp prints the result of a top-up, and the reference that revokes it.
func (s *keySession) showTopUp(reference string, res *tkcoordv1.TopUpKeyResponse) error {
	report := jsonv1.KeyAdjustedOf(res)
	if s.opts.output == formatJSON {
		return writeJSON(s.stdout, struct {
			Reference string `json:"reference"`
			jsonv1.KeyAdjusted
		}{reference, report})
	}
	return s.showChange(summarizeAdjustment("added", &report)+" (reference "+reference+")", report.Status)
}

// summarizeAdjustment describes a change of a count in one line.
func summarizeAdjustment(verb string, report *jsonv1.KeyAdjusted) string {
	summary := verb + " " + pluralize(report.Amount, "unit")
	if report.ToBalance > 0 {
		summary += fmt.Sprintf(", %d of them to the balance", report.ToBalance)
	}
	if report.Repeated {
		summary = "no change: an earlier call with this reference " + summary
	}
	if report.CorrectedPeriodEndMs != 0 {
		summary += correctedPeriodText(report.CorrectedPeriodEndMs)
	} else if report.WindowEnded {
		summary += ", because the window had ended"
	}
	if report.Revoked {
		summary += ", and was revoked"
	}
	return summary
}

// warnOfPendingHomes warns that a change does not apply in the named regions yet.
func (s *keySession) warnOfPendingHomes(regions ...string) {
	for _, region := range regions {
		fmt.Fprint(s.stderr, wrapText("", "warning: "+wire.ExplainPendingHome(region)))
	}
}

// showChange prints the summary of a change, and the state of its key if report is not nil.
func (s *keySession) showChange(summary string, report *jsonv1.KeyStatus) error {
	if report == nil {
		return s.print("%s\n", summary)
	}
	if err := s.print("%s\n\n", summary); err != nil {
		return err
	}
	return (*keyText)(report).write(s.stdout)
}
