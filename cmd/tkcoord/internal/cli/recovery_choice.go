package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/transport"
)

// A recoveryChoice is the value of --choose. It is empty if the operator has not chosen.
type recoveryChoice string

const (
	chooseSafety  recoveryChoice = "safety"
	chooseService recoveryChoice = "service"
)

func (c *recoveryChoice) String() string { return string(*c) }
func (*recoveryChoice) Type() string     { return "string" }

// Set implements pflag.Value.
func (c *recoveryChoice) Set(text string) error {
	choice := recoveryChoice(text)
	if choice != chooseSafety && choice != chooseService {
		return errors.New("want safety or service")
	}
	*c = choice
	return nil
}

// longHold is the longest recovery hold that needs no choice.
const longHold = 10 * time.Minute

// choiceHelp is a part of the help of the commands that recover a cluster.
const choiceHelp = `The last grants of the lost nodes are unknown. If that would keep a policy from
serving for more than ten minutes, you must choose, at a prompt or with
--choose. --yes does not choose.

  safety   No limit is exceeded. Each policy denies requests until its window
           ends: a monthly limit until the end of the month. 'tkcoord policy
           reopen' can end that hold later.
  service  All policies serve at once, from the usage in the recovered state.
           What a key used after that state is forgotten, so it may exceed its
           limit once, by at most the limit.

Credits that were leased in the recovered state count against the limits as
assumed, and never as used. 'tkcoord policy release-assumed' gives them back.`

// An expectedHold is the recovery hold of a policy, with the cost of ending it.
type expectedHold struct {
	jsonv1.RecoveryHold
	// MaxExcess is the most units by which a key with the policy's own limit may exceed it if the
	// policy is reopened. Under a fair share it applies to all tenants together. Under a prepaid
	// balance, a key may also spend its unspent top-ups again.
	MaxExcess  int64 `json:"may_be_exceeded_by"`
	excessText string
}

// newExpectedHold adds the cost of reopening p to its hold.
func newExpectedHold(h jsonv1.RecoveryHold, p *policy.Policy) expectedHold {
	x := expectedHold{RecoveryHold: h, MaxExcess: int64(p.Limit)}
	if s, err := strategy.New(p.Rate); err == nil {
		x.MaxExcess = int64(s.Limit())
	}
	switch {
	case p.NeverResets():
		x.excessText = "each balance again"
	case len(p.Windows) > 0:
		x.excessText = "each limit again"
	case x.MaxExcess == 0:
		x.excessText = "none: stays held"
	case p.Kind == policy.FairShare:
		x.excessText = fmt.Sprintf("%d in all", x.MaxExcess)
	default:
		x.excessText = fmt.Sprintf("%d per key", x.MaxExcess)
	}
	return x
}

// previewHolds returns the holds in m, longest first. policies are those of m, sorted by name.
func previewHolds(m *fsm.Machine, policies []fsm.PolicyStatus) []expectedHold {
	all := []expectedHold{}
	for _, h := range wire.HoldsToProto(m.Holds(m.Now()), m.Now()) {
		i, _ := slices.BinarySearchFunc(policies, h.Policy, func(p fsm.PolicyStatus, name string) int { return cmp.Compare(p.Name, name) })
		if !h.Inherited {
			report := jsonv1.RecoveryHold{Policy: h.Policy, UntilMs: h.UntilMs, RemainingMs: h.RemainingMs, Refills: h.Refills}
			all = append(all, newExpectedHold(report, &policies[i].Policy))
		}
	}
	sortExpectedHolds(all)
	return all
}

func sortExpectedHolds(all []expectedHold) {
	slices.SortStableFunc(all, func(a, b expectedHold) int { return cmp.Compare(wire.HoldEnd(b.UntilMs), wire.HoldEnd(a.UntilMs)) })
}

// maxHoldRows is the number of policies that a table of holds lists.
const maxHoldRows = 20

// writeHoldCosts writes what the first holds cost if they stay and if they are ended, under the
// given headings. holds must be sorted by sortExpectedHolds.
func writeHoldCosts(w io.Writer, holds []expectedHold, ifHeld, ifReopened string) error {
	t := &table{}
	t.row("POLICY", ifHeld, "UNTIL", ifReopened)
	for _, h := range holds[:min(len(holds), maxHoldRows)] {
		effect := "denies for "
		if h.Refills {
			effect = "refills in "
		}
		t.row(h.Policy, effect+health.FormatHoldLength(h.RemainingMs), health.FormatHoldEnd(h.UntilMs), h.excessText)
	}
	text := ""
	if rest := holds[min(len(holds), maxHoldRows):]; len(rest) > 0 {
		text = fmt.Sprintf("and %d more, held for up to %s (-o json lists all)\n", len(rest), health.FormatHoldLength(rest[0].RemainingMs))
	}
	text += wrapText("", "The excess occurs once, and only for usage that the recovered state lacks. "+
		"For a key with a plan or a limit of its own, it is at most that limit.")
	if err := t.write(w); err != nil {
		return err
	}
	if _, err := io.WriteString(w, text); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// writeCosts writes the cost of each choice.
func (r *recoveryRun) writeCosts(w io.Writer) error {
	if len(r.holds) == 0 {
		return nil
	}
	return writeHoldCosts(w, r.holds, "SAFETY", "SERVICE: EXCESS")
}

// needsChoice reports whether a hold would last so long that the operator must choose.
func (r *recoveryRun) needsChoice() bool {
	return len(r.holds) > 0 && (r.holds[0].UntilMs == 0 || r.holds[0].RemainingMs/1000 > int64(longHold/time.Second))
}

// confirmRecovery makes the operator choose between safety and service if that is necessary, and
// asks the question unless --yes was given. It applies the choice to the recovered state, in memory
// only.
func (a *cli) confirmRecovery(ctx context.Context, r *recoveryRun, question string) error {
	if r.choice == "" && r.needsChoice() {
		if err := a.askChoice(ctx, r); err != nil {
			return err
		}
	}
	r.choice = cmp.Or(r.choice, chooseSafety)
	if err := a.confirm(ctx, r.yes, "%s", question); err != nil {
		return err
	}
	if r.choice == chooseService {
		return transport.ReopenAll(r.machine, r.auditNote("policy reopen", "all policies"))
	}
	return nil
}

// askChoice reads r.choice from the terminal. There is no default.
func (a *cli) askChoice(ctx context.Context, r *recoveryRun) error {
	longest := r.holds[0]
	if !a.isInteractive() {
		return usagef("nothing was changed, because policy %s would be on hold for %s: add --choose safety to accept that, "+
			"or --choose service to serve at once and let keys exceed their limits once",
			longest.Policy, health.FormatHoldLength(longest.RemainingMs))
	}
	if a.opts.output == formatJSON {
		if err := r.writeCosts(a.stderr); err != nil {
			return err
		}
	}
	fmt.Fprintf(a.stderr, "safety:  no limit is exceeded, and policies are on hold for up to %s.\n",
		health.FormatHoldLength(longest.RemainingMs))
	fmt.Fprint(a.stderr, "service: policies serve at once, and a key may exceed its limit once.\nType safety or service: ")
	answer, err := runInterruptible(ctx, func() (answer string, _ error) {
		_, _ = fmt.Fscanln(a.stdin, &answer) // Without an answer, nothing is chosen.
		return answer, nil
	})
	if err != nil {
		fmt.Fprintln(a.stderr)
		return err
	}
	if err := r.choice.Set(strings.ToLower(answer)); err != nil {
		return hint(errNotConfirmed, "got %q, %v", answer, err)
	}
	return nil
}

// outcomeText says what the choice has done, if that needs the operator's attention.
func (r *recoveryRun) outcomeText() string {
	if r.choice == chooseService || !r.needsChoice() {
		return ""
	}
	if r.holds[0].UntilMs == 0 {
		return wrapText("", fmt.Sprintf("A hold without an end, such as that of %s, lasts until you run tkcoord policy reopen, "+
			"which also ends other holds earlier.", r.holds[0].Policy))
	}
	return wrapText("", fmt.Sprintf("The longest hold lasts until %s. tkcoord policy reopen ends holds earlier.",
		formatSeconds(r.holds[0].UntilMs+999)))
}
