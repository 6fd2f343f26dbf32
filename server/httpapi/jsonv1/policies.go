package jsonv1

import (
	"encoding/json"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

// A PolicyList has policies of the cluster.
type PolicyList struct {
	Version  uint64         `json:"version" doc:"The version of the cluster's set of policies, which grows with each change."`
	Stale    *Staleness     `json:"stale,omitempty" doc:"Present only if a node has returned its own copy, without asking the leader."`
	InRegion bool           `json:"in_region,omitempty" doc:"True if the cluster is a region, or is about to join a parent."`
	Policies []PolicyStatus `json:"policies" doc:"The policies."`
	Holds    []RecoveryHold `json:"holds,omitempty" doc:"Those of the policies that are on hold after a recovery."`
}

// A Staleness identifies the state that a stale read has used.
type Staleness struct {
	NodeID  string `json:"node_id" doc:"The node whose replica was read."`
	Index   uint64 `json:"index" doc:"The index of the last log entry that the replica had applied."`
	ClockMs int64  `json:"clock_ms" doc:"The cluster clock at that entry."`
}

// A PolicyStatus describes one policy.
type PolicyStatus struct {
	Name       string          `json:"name" doc:"The name of the policy."`
	Definition json.RawMessage `json:"definition" doc:"The policy or the domain as in a policy file, without the defaults."`
	Inherited  bool            `json:"inherited" doc:"True if this cluster is a region and the policy belongs to the root."`
	Local      bool            `json:"local,omitempty" doc:"True if the policy was declared to count only the requests of this region."`
	Counters   PolicyCounters  `json:"counters" doc:"The policy's counters in this cluster."`
}

// PolicyCounters are the sums over the keys of a policy.
type PolicyCounters struct {
	LiveKeys        int64 `json:"live_keys" doc:"The number of keys that the cluster currently tracks."`
	LiveCapacity    int64 `json:"live_capacity" doc:"The sum of the limits of the tracked windows."`
	LiveOutstanding int64 `json:"live_outstanding" doc:"The credits of those windows that were granted and not returned."`
	LiveUsed        int64 `json:"live_used" doc:"The credits of those windows that were reported as spent."`
	LiveAssumed     int64 `json:"live_assumed,omitempty" doc:"The assumed units of those windows, which live_used does not include."`
	GrantedTotal    int64 `json:"granted_total" doc:"The credits that were granted since the policy was created."`
	ReturnedTotal   int64 `json:"returned_total" doc:"The credits that were returned since then."`
	UsedTotal       int64 `json:"used_total" doc:"The credits that were reported as spent since then."`
	RefusedTotal    int64 `json:"refused_total" doc:"The denials, and the lease requests that got less than they needed."`
	WorstOvershoot  int64 `json:"worst_overshoot" doc:"The highest usage of any window minus its limit."`
}

// A RecoveryHold is the time for which a policy admits less, because a recovery has lost a part of its usage.
type RecoveryHold struct {
	Policy      string `json:"policy" doc:"The name of the policy."`
	UntilMs     int64  `json:"until_ms" doc:"When the hold ends by itself, or 0 if it lasts until the policy is reopened."`
	RemainingMs int64  `json:"remaining_ms" doc:"The time from now until until_ms, or 0 if until_ms is 0."`
	Refills     bool   `json:"refills" doc:"True if the keys are not denied until then, but refill from empty."`
	Inherited   bool   `json:"inherited,omitempty" doc:"True if this cluster is a region, and the hold is that of the root."`
}

// A PolicyPreview lists changes to the policies.
type PolicyPreview struct {
	Applied     bool            `json:"applied" doc:"False after a dry run, and if there was nothing to change."`
	BaseVersion uint64          `json:"base_version" doc:"The version of the policies for which the changes were previewed."`
	Version     uint64          `json:"version" doc:"The version of the policies after the request."`
	Changes     []policy.Change `json:"changes" doc:"One element for each policy that differs."`
	Warnings    []string        `json:"warnings,omitempty" doc:"The keys in a file of ThrottleKit that have no effect."`
	PreviewEffects
}

// PreviewEffects are the effects of a change that depend on the cluster's state.
type PreviewEffects struct {
	UsageEffects []UsageEffect  `json:"usage_effects,omitempty" doc:"In a dry run, what is forgotten or restored."`
	Holds        []RecoveryHold `json:"holds,omitempty" doc:"In a dry run, the recovery holds that the policies would have."`
}

// A UsageEffect says what a change does to the counts and key records of one policy.
type UsageEffect struct {
	Policy             string `json:"policy" doc:"The name of the policy."`
	Window             string `json:"window,omitempty" doc:"One of the policy's further windows."`
	Keys               int64  `json:"keys" doc:"The number of keys whose usage no longer counts."`
	Units              int64  `json:"units" doc:"The units that those keys have used, leased or reserved, plus their top-ups."`
	KeyRecords         int64  `json:"key_records" doc:"The number of key records and blocks that no longer apply."`
	DelegatedKeys      int64  `json:"delegated_keys,omitempty" doc:"The keys whose unreported usage at their home regions is forgotten."`
	EndedPeriods       int64  `json:"ended_periods,omitempty" doc:"The number of keys whose ended periods are forgotten."`
	Sketch             bool   `json:"sketch,omitempty" doc:"True if the usage of the keys in the sketch is forgotten."`
	NeedsConsent       bool   `json:"needs_forget_usage" doc:"True if the change needs the policy's name in forget_usage."`
	RecordsKeptUntil   int64  `json:"records_kept_until_ms,omitempty" doc:"Until when a deleted policy keeps its key records, in Unix ms."`
	RestoredKeyRecords int64  `json:"restored_key_records,omitempty" doc:"The number of key records that apply again."`
	PlanRecords        int64  `json:"plan_records,omitempty" doc:"The number of keys that get another plan or billing period."`
	DeniedKeys         int64  `json:"denied_keys,omitempty" doc:"The number of keys that have room now, and would be denied at once."`
}

// NewPolicyPreview returns a preview that has not been applied, with changes to the given version of the policies.
// It omits the policies that are unchanged.
func NewPolicyPreview(version uint64, changes []policy.Change) PolicyPreview {
	preview := PolicyPreview{BaseVersion: version, Version: version, Changes: []policy.Change{}}
	for _, c := range changes {
		if c.Kind != policy.Unchanged {
			preview.Changes = append(preview.Changes, c)
		}
	}
	return preview
}

// PreviewEffectsOf converts res.
func PreviewEffectsOf(res *tkcoordv1.PreviewPoliciesResponse) PreviewEffects {
	out := PreviewEffects{Holds: RecoveryHoldsOf(res.Holds)}
	for _, e := range res.Effects {
		out.UsageEffects = append(out.UsageEffects, UsageEffect{
			Policy: e.Policy, Window: e.Window, Keys: e.Keys, Units: e.Units, KeyRecords: e.KeyRecords, Sketch: e.Sketch,
			DelegatedKeys: e.DelegatedKeys, EndedPeriods: e.EndedPeriods,
			NeedsConsent: e.NeedsConsent, RecordsKeptUntil: e.RecordsKeptUntilMs, RestoredKeyRecords: e.RestoredKeyRecords,
			PlanRecords: e.PlanRecords, DeniedKeys: e.DeniedKeys,
		})
	}
	return out
}

// RecoveryHoldsOf converts holds. It returns nil if there are none.
func RecoveryHoldsOf(holds []*tkcoordv1.RecoveryHold) (all []RecoveryHold) {
	for _, h := range holds {
		all = append(all, RecoveryHold{
			Policy: h.Policy, UntilMs: h.UntilMs, RemainingMs: h.RemainingMs, Refills: h.Refills, Inherited: h.Inherited,
		})
	}
	return all
}

// PolicyListOf converts res. policies must be the policies in res, converted and validated. It fails only if
// policy.Format writes a file that is not valid YAML.
func PolicyListOf(res *tkcoordv1.GetPoliciesResponse, policies []policy.Policy) (PolicyList, error) {
	definitions, err := definitionsOf(policies)
	if err != nil {
		return PolicyList{}, err
	}
	out := PolicyList{Version: res.Version, InRegion: res.InRegion, Policies: []PolicyStatus{}, Holds: RecoveryHoldsOf(res.Holds)}
	if s := res.Stale; s != nil {
		out.Stale = &Staleness{NodeID: s.NodeId, Index: s.Index, ClockMs: s.ClockMs}
	}
	for _, p := range res.Policies {
		name, c := p.Policy.GetName(), p.Counters
		out.Policies = append(out.Policies, PolicyStatus{
			Name: name, Definition: definitions[name], Inherited: p.Inherited, Local: p.Local,
			Counters: PolicyCounters{
				LiveKeys: c.GetLiveKeys(), LiveCapacity: c.GetLiveCapacity(), LiveOutstanding: c.GetLiveOutstanding(),
				LiveUsed: c.GetLiveUsed(), LiveAssumed: c.GetLiveAssumed(),
				GrantedTotal: c.GetGrantedTotal(), ReturnedTotal: c.GetReturnedTotal(),
				UsedTotal: c.GetUsedTotal(), RefusedTotal: c.GetRefusedTotal(), WorstOvershoot: c.GetWorstOvershoot(),
			},
		})
	}
	return out, nil
}

// definitionsOf returns the keys that each policy has in a policy file, as a JSON object, by the policy's name.
func definitionsOf(all []policy.Policy) (map[string]json.RawMessage, error) {
	var document yaml.Node
	if err := yaml.Unmarshal(policy.Format(all), &document); err != nil {
		return nil, err
	}
	text, err := appendAsJSON(nil, document.Content[0])
	if err != nil {
		return nil, err
	}
	file := struct{ Policies, Domains map[string]json.RawMessage }{Policies: map[string]json.RawMessage{}}
	err = json.Unmarshal(text, &file)
	for domain, rules := range file.Domains {
		file.Policies[policy.DomainName(domain)] = rules
	}
	return file.Policies, err
}

// appendAsJSON appends a YAML value to b as JSON. It keeps the order of the keys in a map, because the
// earlier of two rules wins. A key such as a tenant's name stays a string even if it looks like a number.
func appendAsJSON(b []byte, n *yaml.Node) (_ []byte, err error) {
	switch n.Kind {
	case yaml.MappingNode:
		b = append(b, '{')
		for i := 0; i < len(n.Content) && err == nil; i += 2 {
			if i > 0 {
				b = append(b, ',')
			}
			key, _ := json.Marshal(n.Content[i].Value) // Encoding a string cannot fail.
			b, err = appendAsJSON(append(append(b, key...), ':'), n.Content[i+1])
		}
		return append(b, '}'), err
	case yaml.SequenceNode:
		b = append(b, '[')
		for i := 0; i < len(n.Content) && err == nil; i++ {
			if i > 0 {
				b = append(b, ',')
			}
			b, err = appendAsJSON(b, n.Content[i])
		}
		return append(b, ']'), err
	}
	var value any
	if err := n.Decode(&value); err != nil {
		return nil, err
	}
	text, err := json.Marshal(value)
	return append(b, text...), err
}
