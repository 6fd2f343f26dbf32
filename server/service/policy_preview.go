package service

import (
	"context"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
)

// PreviewPolicies reports the usage that a change of policies would forget, the key records that it
// would forget or restore, and the keys that it would deny at once. It fails if the change is invalid.
func (a *Admin) PreviewPolicies(ctx context.Context, req *tkcoordv1.PreviewPoliciesRequest) (*tkcoordv1.PreviewPoliciesResponse, error) {
	// The CLI previews each change before it applies it. Without authentication, every caller may apply.
	lane := a.scans.reads
	if incoming.CallerOf(ctx).Role == access.Operator || a.isAuthDisabled {
		lane = a.scans.changes
	}
	preview := func(view *fsm.View, req *tkcoordv1.PreviewPoliciesRequest) (*tkcoordv1.PreviewPoliciesResponse, error) {
		return a.previewPolicies(view, req, isConfined(ctx))
	}
	return scanAtLeader(ctx, a, lane, req, tkcoordv1.AdminClient.PreviewPolicies, preview)
}

// isConfined returns fsm.Policies.IsConfined for the caller of ctx.
func isConfined(ctx context.Context) bool { return incoming.CallerOf(ctx).Role == access.Gateway }

func (a *Admin) previewPolicies(
	view *fsm.View, req *tkcoordv1.PreviewPoliciesRequest, isConfined bool,
) (*tkcoordv1.PreviewPoliciesResponse, error) {
	cmd, err := wire.ApplyPoliciesCommand(&tkcoordv1.ApplyPoliciesRequest{Put: req.Put, Delete: req.Delete, Local: req.Local})
	if err != nil {
		return nil, err
	}
	cmd.IsConfined = isConfined
	if err := cmd.Validate(); err != nil {
		return nil, err
	}
	a.node.Replica().Query(func(m *fsm.Machine) { err = m.CheckPolicyChange(cmd) })
	if err != nil {
		return nil, err
	}
	res := wire.PreviewPoliciesResponse(view.PreviewPolicies(cmd))
	res.Holds = a.previewHolds(cmd.Put)
	return res, nil
}

// checkConsent returns an error that wraps fsm.ErrForgetsUsage if a change needs consent for a policy that
// consent does not cover, or the state machine's error if that change is also invalid. It records either
// refusal of change in the audit log.
func (a *Admin) checkConsent(ctx context.Context, cmd fsm.Policies, consent policy.Consent, change Change) error {
	changed := slices.Clone(cmd.Delete)
	for i := range cmd.Put {
		changed = append(changed, cmd.Put[i].Name)
	}
	uncovered := consent.Uncovered(changed)
	if len(uncovered) == 0 {
		return nil // The preview, which visits the keys, could not refuse the change.
	}
	if err := cmd.Validate(); err != nil {
		return err
	}
	admission.Yield(ctx)
	var version uint64
	effects, err := scanLinearizably(ctx, a.scans, a.scans.changes, func(v *fsm.View) (effects []fsm.UsageEffect, _ error) {
		version, effects = v.PreviewConsent(cmd)
		return effects, nil
	})
	effects = slices.DeleteFunc(effects, func(e fsm.UsageEffect) bool {
		_, isUncovered := slices.BinarySearch(uncovered, e.Policy)
		return !e.NeedsConsent || !isUncovered
	})
	// The state machine refuses a change that was previewed against another version, which is the better error.
	isOutdated := cmd.ExpectVersion != 0 && cmd.ExpectVersion < version
	if needsConsent := len(effects) > 0 && !isOutdated; err != nil || !needsConsent {
		return err
	}
	// Consent would not help a change that is invalid.
	a.node.Replica().Query(func(m *fsm.Machine) { err = m.CheckPolicyChange(cmd) })
	if err == nil {
		err = forgetsUsageError(effects)
	}
	a.audit.Record(ctx, change, err)
	return err
}

// A forgetsUsageError is the error for a change whose effects lack consent. It has at least one effect.
type forgetsUsageError []fsm.UsageEffect

func (forgetsUsageError) Unwrap() error { return fsm.ErrForgetsUsage }

func (effects forgetsUsageError) Error() string {
	return fmt.Sprintf("%s; to accept that, add %q to forget_usage", effects.describeLoss(), policy.ConsentFor(effects.policyNames()))
}

func (effects forgetsUsageError) policyNames() []string {
	names := make([]string, len(effects))
	for i := range effects {
		names[i] = effects[i].Policy
	}
	return names
}

func (effects forgetsUsageError) describeLoss() string {
	e, others := effects[0], ""
	if len(effects) > 1 {
		others = fmt.Sprintf(", and %d more policies or windows", len(effects)-1)
	}
	lost := fmt.Sprintf("keys: %d, units: %d, key records: %d", e.Keys, e.Units, e.KeyRecords+e.PlanRecords)
	if e.EndedPeriods > 0 {
		lost += fmt.Sprintf(", keys with ended periods: %d", e.EndedPeriods)
	}
	return fmt.Sprintf("%v: policy %q (%s)%s", fsm.ErrForgetsUsage, e.Policy, lost, others)
}
