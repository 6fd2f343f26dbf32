package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

const consentHelp = `The preview is shown first. On a terminal, the command asks for confirmation
unless --yes is given. Without a terminal, a change that deletes a policy or
forgets usage needs --yes. A change that forgets usage or key records also needs
--forget-usage with the names of those policies, which --yes does not imply. A
name that ends in * covers all names with that prefix. The preview says how much
is forgotten, and gives the flag. Forgotten usage cannot be restored.`

// consentFlags are the flags with which the user agrees to a change of policies and explains it.
type consentFlags struct {
	yes         bool
	forgetUsage []string
	message     string
}

func (f *consentFlags) register(cmd *cobra.Command) {
	registerYes(cmd, &f.yes)
	cmd.Flags().Lookup("yes").Usage = "do not ask for confirmation; without a terminal, required to delete policies or forget usage"
	cmd.Flags().StringVarP(&f.message, "message", "m", "", "`text` that explains the change in the history and the audit log")
	cmd.Flags().StringSliceVar(&f.forgetUsage, "forget-usage", nil,
		"accept that the change forgets the usage or the key records of the policies with these `names`; NAME* covers a prefix")
	cmd.PreRunE = func(cmd *cobra.Command, _ []string) error { return f.checkNames(cmd) }
}

// checkNames returns a usage error if --forget-usage has no names, so that the flag parser has taken the
// next flag for its value.
func (f *consentFlags) checkNames(cmd *cobra.Command) error {
	for _, name := range f.forgetUsage {
		long, isLong := strings.CutPrefix(name, "--")
		long, _, _ = strings.Cut(long, "=")
		isShort := len(name) > 1 && name[0] == '-' && cmd.Flags().ShorthandLookup(name[1:2]) != nil
		if isShort || isLong && cmd.Flags().Lookup(long) != nil {
			return usagef("--forget-usage: got the flag %s, want the names of policies, as in --forget-usage api,uploads", name)
		}
	}
	return nil
}

// forgetFlag returns the flag that covers the named policies, as it is typed in a shell.
func forgetFlag(names []string) string {
	elements := policy.ConsentFor(names)
	for i, element := range elements {
		if strings.ContainsAny(element, `,"`) { // The flag's value is a line of CSV.
			elements[i] = `"` + strings.ReplaceAll(element, `"`, `""`) + `"`
		}
	}
	return "--forget-usage " + shellWord(strings.Join(elements, ","))
}

// addUsageEffects asks the cluster what the preview would forget or restore, and adds the answer to the preview.
func (p *preview) addUsageEffects(ctx context.Context, c *client) error {
	if !p.hasChanges() {
		return nil
	}
	// preview.checkRegions deals with the policies that a region has inherited, and with --local.
	change := p.request()
	req := &tkcoordv1.PreviewPoliciesRequest{
		Put:    slices.DeleteFunc(change.Put, func(q *tkcoordv1.Policy) bool { return p.current[q.GetName()].GetInherited() }),
		Delete: slices.DeleteFunc(change.Delete, func(name string) bool { return p.current[name].GetInherited() }),
		Local:  p.inRegion,
	}
	res, err := scanCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.PreviewPoliciesResponse, error) {
			return tkcoordv1.NewAdminClient(conn).PreviewPolicies(ctx, req)
		})
	if err != nil {
		return fmt.Errorf("preview the change: %w", err)
	}
	p.PreviewEffects = jsonv1.PreviewEffectsOf(res)
	notes := make(map[string][]string)
	for _, e := range p.UsageEffects {
		notes[e.Policy] = append(notes[e.Policy], usageNotes(&e)...)
	}
	for i := range p.Changes {
		change := &p.Changes[i]
		change.Notes = append(change.Notes, notes[change.Name]...)
		forgetsDraws := func(e jsonv1.UsageEffect) bool { return e.Policy == change.Name && e.Window == "" && e.Keys > 0 }
		if change.Old.Then != "" && slices.ContainsFunc(p.UsageEffects, forgetsDraws) {
			change.Notes = append(change.Notes, fmt.Sprintf("what the keys have drawn from %q stays spent, even for open reservations, "+
				"which can then be settled only with their estimates", change.Old.Then))
		}
	}
	return nil
}

// usageNotes describes an effect in the words of a preview.
func usageNotes(e *jsonv1.UsageEffect) (notes []string) {
	note := func(when bool, text string) {
		if when && e.Window != "" {
			notes = append(notes, "window "+e.Window+": "+text)
		} else if when {
			notes = append(notes, text)
		}
	}
	note(e.Keys > 0, fmt.Sprintf("forgets the usage of %s (%s) for good", pluralize(e.Keys, "key"), pluralize(e.Units, "unit")))
	note(e.DelegatedKeys > 0, "forgets "+unreportedUsageText(e.DelegatedKeys)+" for good")
	note(e.EndedPeriods > 0, "forgets the ended periods of "+pluralize(e.EndedPeriods, "key")+", which may not have been billed")
	note(e.Sketch, "forgets the usage of the keys in the sketch for good")
	records := "forgets " + pluralize(e.KeyRecords, "key record") + " (plans, limits and blocks)"
	keptUntil := formatSeconds(e.RecordsKeptUntil)
	note(e.KeyRecords > 0 && keptUntil == "", records+" for good")
	note(e.KeyRecords > 0 && keptUntil != "", records+", unless a policy of this name is added before "+keptUntil)
	note(e.RestoredKeyRecords > 0, "restores "+pluralize(e.RestoredKeyRecords, "key record")+" of the deleted policy")
	note(e.PlanRecords > 0, "gives "+pluralize(e.PlanRecords, "key")+" another plan or billing period")
	note(e.DeniedKeys > 0, "denies "+pluralize(e.DeniedKeys, "key")+" at once, whose usage has reached the new limit")
	return notes
}

func unreportedUsageText(delegatedKeys int64) string {
	return "the unreported usage of " + pluralize(delegatedKeys, "key") + " in home regions"
}

// policiesNeedingConsent returns the sorted names of the policies that --forget-usage must cover.
func (p *preview) policiesNeedingConsent() (names []string) {
	for _, e := range p.UsageEffects {
		if e.NeedsConsent {
			names = append(names, e.Policy)
		}
	}
	slices.Sort(names)
	return names
}

// forgottenText sums up the effects that need --forget-usage, under the policies with the given sorted names.
func (p *preview) forgottenText(names []string) string {
	var keys, records, plans, delegated int64
	var ended int64
	var units uint64 // Each effect has less than 2^53 units.
	var sketch bool
	for _, e := range p.UsageEffects {
		if _, isNamed := slices.BinarySearch(names, e.Policy); isNamed && e.NeedsConsent {
			keys, records, sketch = keys+e.Keys, records+e.KeyRecords, sketch || e.Sketch
			plans, delegated = plans+e.PlanRecords, delegated+e.DelegatedKeys
			ended += e.EndedPeriods
			units = min(units+uint64(e.Units), 1<<63)
		}
	}
	var parts []string
	if keys > 0 {
		parts = append(parts, fmt.Sprintf("the usage of %s (%s)", pluralize(keys, "key"), pluralize(units, "unit")))
	}
	if delegated > 0 {
		parts = append(parts, unreportedUsageText(delegated))
	}
	if ended > 0 {
		parts = append(parts, "the ended periods of "+pluralize(ended, "key"))
	}
	if sketch {
		parts = append(parts, "the usage of keys in the sketch")
	}
	if records > 0 {
		parts = append(parts, pluralize(records, "key record"))
	}
	if plans > 0 {
		parts = append(parts, "the present plan or billing period of "+pluralize(plans, "key"))
	}
	return strings.Join(parts, " and ")
}

// forgetWarning returns the last lines of a preview that forgets usage, and otherwise "".
func (p *preview) forgetWarning() string {
	names := p.policiesNeedingConsent()
	switch {
	case len(names) == 0:
		return ""
	case len(p.forgetUsage.Uncovered(names)) == 0:
		return wrapText("", "warning: this change forgets "+p.forgottenText(names))
	}
	return wrapText("", "warning: this change forgets "+p.forgottenText(names)+", so applying it needs") + "    " + forgetFlag(names) + "\n"
}

// checkConsent returns an error if the preview forgets the usage of a policy that --forget-usage does not cover.
func (p *preview) checkConsent() error {
	if names := p.forgetUsage.Uncovered(p.policiesNeedingConsent()); len(names) > 0 {
		return hint(errors.New("nothing was applied: the change forgets "+p.forgottenText(names)),
			"add %s if that is intended", forgetFlag(names))
	}
	return nil
}

// isDestructive reports whether the preview deletes a policy or needs --forget-usage.
func (p *preview) isDestructive() bool {
	isDeletion := func(c policy.Change) bool { return c.Kind == policy.Delete }
	return len(p.policiesNeedingConsent()) > 0 || slices.ContainsFunc(p.Changes, isDeletion)
}
