package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/grpc"
)

const consentHelp = `The plan is shown first. On a terminal, the command asks for confirmation unless
--yes is given. Without a terminal, a change that deletes a policy or forgets
usage needs --yes. A change that forgets usage or key records also needs
--forget-usage, which --yes does not imply. The plan says how much is forgotten.
Forgotten usage cannot be restored.`

// consentFlags are the flags with which the user agrees to a change of policies and explains it.
type consentFlags struct {
	yes, forgetUsage bool
	message          string
}

func (f *consentFlags) register(cmd *cobra.Command) {
	registerYes(cmd, &f.yes)
	cmd.Flags().Lookup("yes").Usage = "do not ask for confirmation; without a terminal, required to delete policies or forget usage"
	cmd.Flags().StringVarP(&f.message, "message", "m", "", "`text` that explains the change in the history and the audit log")
	cmd.Flags().BoolVar(&f.forgetUsage, "forget-usage", false, "accept that the change forgets the usage or the records of keys")
}

// A usageEffect is the JSON form of a tkcoordv1.UsageEffect.
type usageEffect struct {
	Policy             string `json:"policy"`
	Window             string `json:"window,omitempty"`
	Keys               int64  `json:"keys"`
	Units              int64  `json:"units"`
	KeyRecords         int64  `json:"key_records"`
	Sketch             bool   `json:"sketch,omitempty"`
	NeedsConsent       bool   `json:"needs_forget_usage"`
	RecordsKeptUntil   string `json:"records_kept_until,omitempty"`
	RestoredKeyRecords int64  `json:"restored_key_records,omitempty"`
}

// addUsageEffects asks the cluster what the plan would forget or restore, and adds the answer to the plan.
func (p *plan) addUsageEffects(ctx context.Context, c *client) error {
	if !p.hasChanges() {
		return nil
	}
	change := p.request()
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.PlanPoliciesResponse, error) {
			return tkcoordv1.NewAdminClient(conn).PlanPolicies(ctx, &tkcoordv1.PlanPoliciesRequest{Put: change.Put, Delete: change.Delete})
		})
	if err != nil {
		return fmt.Errorf("find out what the change forgets: %w", err)
	}
	p.Holds = newHoldReports(res.Holds)
	notes := make(map[string][]string)
	for _, e := range res.Effects {
		effect := usageEffect{
			Policy: e.Policy, Window: e.Window, Keys: e.Keys, Units: e.Units, KeyRecords: e.KeyRecords, Sketch: e.Sketch,
			NeedsConsent: e.NeedsConsent, RestoredKeyRecords: e.RestoredKeyRecords, RecordsKeptUntil: formatSeconds(e.RecordsKeptUntilMs),
		}
		p.UsageEffects, notes[e.Policy] = append(p.UsageEffects, effect), append(notes[e.Policy], effect.notes()...)
	}
	for i := range p.Changes {
		change := &p.Changes[i]
		change.Notes = append(change.Notes, notes[change.Name]...)
	}
	return nil
}

// notes describes the effect in the words of a plan.
func (e *usageEffect) notes() (notes []string) {
	note := func(when bool, text string) {
		if when && e.Window != "" {
			notes = append(notes, "window "+e.Window+": "+text)
		} else if when {
			notes = append(notes, text)
		}
	}
	note(e.Keys > 0, fmt.Sprintf("forgets the usage of %s (%s) for good", pluralize(e.Keys, "key"), pluralize(e.Units, "unit")))
	note(e.Sketch, "forgets the usage of the keys beyond maxKeys for good")
	records := "forgets " + pluralize(e.KeyRecords, "key record") + " (plans, limits and blocks)"
	note(e.KeyRecords > 0 && e.RecordsKeptUntil == "", records+" for good")
	note(e.KeyRecords > 0 && e.RecordsKeptUntil != "", records+", unless a policy of this name is added before "+e.RecordsKeptUntil)
	note(e.RestoredKeyRecords > 0, "restores "+pluralize(e.RestoredKeyRecords, "key record")+" of the deleted policy")
	return notes
}

// forgottenText sums up the effects that need --forget-usage. It is empty if there are none.
func (p *plan) forgottenText() string {
	var keys, records int64
	var units uint64 // Each effect has less than 2^53 units.
	var sketch bool
	for _, e := range p.UsageEffects {
		if e.NeedsConsent {
			keys, records, sketch = keys+e.Keys, records+e.KeyRecords, sketch || e.Sketch
			units = min(units+uint64(e.Units), 1<<63)
		}
	}
	var parts []string
	if keys > 0 {
		parts = append(parts, fmt.Sprintf("the usage of %s (%s)", pluralize(keys, "key"), pluralize(units, "unit")))
	}
	if sketch {
		parts = append(parts, "the usage of keys beyond maxKeys")
	}
	if records > 0 {
		parts = append(parts, pluralize(records, "key record"))
	}
	return strings.Join(parts, " and ")
}

// forgetWarning returns the last lines of a plan that needs --forget-usage, and otherwise "".
func (p *plan) forgetWarning() string {
	if text := p.forgottenText(); text != "" {
		return wrapText("", "warning: this change forgets "+text+", so applying it needs --forget-usage")
	}
	return ""
}

// checkConsent returns an error if the plan needs --forget-usage, and the user has not given it.
func (p *plan) checkConsent() error {
	if text := p.forgottenText(); text != "" && !p.forgetUsage {
		return hint(errors.New("nothing was applied: the change forgets "+text), "add --forget-usage if that is intended")
	}
	return nil
}

// isDestructive reports whether the plan deletes a policy or needs --forget-usage.
func (p *plan) isDestructive() bool {
	return p.forgottenText() != "" || slices.ContainsFunc(p.Changes, func(c policy.Change) bool { return c.Kind == policy.Delete })
}
