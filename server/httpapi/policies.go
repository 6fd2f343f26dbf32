package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tkcoord/tkcoord/api/jsonv1"
	"github.com/tkcoord/tkcoord/api/policyproto"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/policy"
	"go.yaml.in/yaml/v3"
)

const yamlType = "application/yaml"

// adminTimeout bounds an operation on policies. The Admin service relies on the deadline of its caller.
const adminTimeout = 10 * time.Second

// maxPlanAttempts bounds how often one request plans its change to the policies.
const maxPlanAttempts = 16

// A PolicyList has policies of the cluster.
type PolicyList struct {
	Version  uint64         `json:"version" doc:"The version of the cluster's set of policies, which grows with each change."`
	Policies []PolicyStatus `json:"policies" doc:"The policies."`
}

// A PolicyStatus describes one policy.
type PolicyStatus struct {
	Name       string         `json:"name" doc:"The name of the policy."`
	Definition map[string]any `json:"definition" doc:"The policy as in a policy file of version 2, without the default values."`
	Inherited  bool           `json:"inherited" doc:"True if this cluster is a region and the policy belongs to the root."`
	LiveKeys   int64          `json:"live_keys" doc:"The number of keys that the cluster currently tracks."`
}

// A PolicyPlan lists changes to the policies.
type PolicyPlan struct {
	Applied  bool           `json:"applied" doc:"False after a dry run, and if there was nothing to change."`
	Version  uint64         `json:"version" doc:"The version of the policies after the request."`
	Changes  []PolicyChange `json:"changes" doc:"One element for each policy that differs."`
	Warnings []string       `json:"warnings,omitempty" doc:"The keys of a version 1 file that have no effect."`
	// UsageEffects is set only in a dry run.
	UsageEffects []jsonv1.UsageEffect `json:"usage_effects,omitempty" doc:"In a dry run, what is forgotten or restored."`
}

// A PolicyChange is the change to one policy.
type PolicyChange struct {
	Kind   string               `json:"kind" doc:"add, update or delete."`
	Name   string               `json:"name" doc:"The name of the policy."`
	Fields []policy.FieldChange `json:"fields,omitempty" doc:"The keys of the policy file that differ."`
	Notes  []string             `json:"notes,omitempty" doc:"The effects of the change on requests."`
}

// PlanOptions are the parameters of all changes to policies.
type PlanOptions struct {
	DryRun        bool     `query:"dry_run" doc:"Only list the changes."`
	ExpectVersion int64    `query:"expect_version" minimum:"1" doc:"Fail with 409 unless the policies are at this version."`
	Message       string   `query:"message" maxLength:"512" doc:"Explains the change in the history and the audit log."`
	ForgetUsage   []string `query:"forget_usage,explode" doc:"A policy, or a prefix and *, whose usage may be forgotten. Repeatable."`
}

type listPoliciesInput struct {
	Name string `query:"name" doc:"Return only this policy, or fail with 404."`
}

type applyPoliciesInput struct {
	PlanOptions
	Prune   bool   `query:"prune" doc:"Delete the policies that are not in the file."`
	Local   bool   `query:"local" doc:"In a region, declares that the policies count only the requests of that region."`
	RawBody []byte `contentType:"application/yaml"`
}

type deletePolicyInput struct {
	PlanOptions
	Name string `query:"name" required:"true" minLength:"1" doc:"The policy to delete."`
}

func addPolicies(api huma.API) {
	const tag, path, apply = "Policies", "/v1/policies", tkcoordv1.Admin_ApplyPolicies_FullMethodName
	register(api, operation{
		method: http.MethodGet, path: path, id: "list-policies", tag: tag, rpc: tkcoordv1.Admin_GetPolicies_FullMethodName,
		summary: "List the policies",
	}, listPolicies)
	register(api, operation{
		method: http.MethodPost, path: path, id: "apply-policies", tag: tag, rpc: apply, largeBody: true, fileBody: true,
		summary:     "Apply a policy file, as one atomic change",
		description: "The body is a policy file in YAML or JSON. Applying the same file again changes nothing.",
	}, applyPolicies)
	api.OpenAPI().Paths[path].Post.RequestBody.Content = map[string]*huma.MediaType{
		yamlType:           {Schema: &huma.Schema{Type: huma.TypeObject}},
		"application/json": {Schema: &huma.Schema{Type: huma.TypeObject}},
	}
	register(api, operation{
		method: http.MethodDelete, path: path, id: "delete-policy", tag: tag, rpc: apply, summary: "Delete a policy with all of its counts",
	}, deletePolicy)
}

// getPolicies returns the named policies, or all of them, both as the Admin service sends them and
// converted.
func getPolicies(ctx context.Context, names ...string) (*tkcoordv1.GetPoliciesResponse, []policy.Policy, error) {
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	req := &tkcoordv1.GetPoliciesRequest{Names: names}
	res, err := call[tkcoordv1.GetPoliciesResponse](ctx, tkcoordv1.Admin_GetPolicies_FullMethodName, req)
	if err != nil {
		return nil, nil, err
	}
	all, err := wire.PoliciesFromProto("policies", convertAll(res.Policies, (*tkcoordv1.PolicyStatus).GetPolicy))
	return res, all, err
}

func listPolicies(ctx context.Context, in *listPoliciesInput) (*response[PolicyList], error) {
	var names []string
	if in.Name != "" {
		names = []string{in.Name}
	}
	res, all, err := getPolicies(ctx, names...)
	if err != nil {
		return nil, err
	}
	definitions, err := definitionsOf(all)
	if err != nil {
		return nil, newProblem(http.StatusInternalServerError, "cannot convert the policies: "+err.Error())
	}
	list := convertAll(res.Policies, func(p *tkcoordv1.PolicyStatus) PolicyStatus {
		name := p.Policy.GetName()
		return PolicyStatus{Name: name, Definition: definitions[name], Inherited: p.Inherited, LiveKeys: p.Counters.GetLiveKeys()}
	})
	return &response[PolicyList]{PolicyList{Version: res.Version, Policies: list}}, nil
}

// definitionsOf returns the keys that each policy has in a policy file, by the policy's name.
func definitionsOf(all []policy.Policy) (map[string]map[string]any, error) {
	var document yaml.Node
	if err := yaml.Unmarshal(policy.Format(all), &document); err != nil {
		return nil, err
	}
	file, err := jsonValue(document.Content[0])
	if err != nil {
		return nil, err
	}
	definitions := make(map[string]map[string]any, len(all))
	for name, definition := range file.(map[string]any)["limiters"].(map[string]any) {
		definitions[name], _ = definition.(map[string]any)
	}
	return definitions, nil
}

// jsonValue converts YAML to a value that can be encoded as JSON. Unlike yaml.Node.Decode, it keeps
// a key such as a tenant's name a string even if the key looks like a number, and it takes linear
// time for large maps.
func jsonValue(n *yaml.Node) (value any, err error) {
	switch n.Kind {
	case yaml.MappingNode:
		object := make(map[string]any, len(n.Content)/2)
		for i := 0; i < len(n.Content) && err == nil; i += 2 {
			object[n.Content[i].Value], err = jsonValue(n.Content[i+1])
		}
		return object, err
	case yaml.SequenceNode:
		list := make([]any, len(n.Content))
		for i := 0; i < len(list) && err == nil; i++ {
			list[i], err = jsonValue(n.Content[i])
		}
		return list, err
	default:
		err = n.Decode(&value)
		return value, err
	}
}

func applyPolicies(ctx context.Context, in *applyPoliciesInput) (*response[PolicyPlan], error) {
	file, err := policy.Parse("body", in.RawBody)
	if err != nil {
		return nil, fileProblem(err)
	}
	out, err := in.replan(func() (*response[PolicyPlan], error) { return in.applyOnce(ctx, file.Policies) })
	if err == nil {
		out.Body.Warnings = convertAll(file.Warnings.List, policy.Problem.String)
	}
	return out, err
}

// applyOnce plans the change from the current policies to the wanted ones, and applies it.
func (in *applyPoliciesInput) applyOnce(ctx context.Context, wanted []policy.Policy) (*response[PolicyPlan], error) {
	res, current, err := getPolicies(ctx)
	if err != nil {
		return nil, err
	}
	inherited := make(map[string]bool)
	for _, p := range res.Policies {
		inherited[p.Policy.GetName()] = p.Inherited
	}
	changes := slices.DeleteFunc(policy.Plan(current, wanted, in.Prune), func(c policy.Change) bool {
		return c.Kind == policy.Unchanged || c.Kind == policy.Delete && inherited[c.Name] // A region does not prune the root's policies.
	})
	return in.apply(ctx, res.Version, changes, in.Local)
}

// fileProblem converts an error of policy.Parse.
func fileProblem(err error) *Problem {
	p := invalidf("the policy file is invalid: %v", err)
	if problems, ok := errors.AsType[*policy.Problems](err); ok {
		p.Errors = convertAll(problems.List[:min(len(problems.List), maxViolations)], func(one policy.Problem) Violation {
			return Violation{Location: fmt.Sprintf("body:%d %s", one.Line, one.Key), Message: one.Message}
		})
	}
	return p
}

func deletePolicy(ctx context.Context, in *deletePolicyInput) (*response[PolicyPlan], error) {
	return in.replan(func() (*response[PolicyPlan], error) {
		res, named, err := getPolicies(ctx, in.Name)
		if err != nil {
			return nil, err
		}
		return in.apply(ctx, res.Version, policy.Plan(named, nil, true), false)
	})
}

// replan calls attempt, and repeats it if another change has overtaken its plan, unless o expects a
// version.
func (o *PlanOptions) replan(attempt func() (*response[PolicyPlan], error)) (out *response[PolicyPlan], err error) {
	for range maxPlanAttempts {
		out, err = attempt()
		if o.ExpectVersion != 0 || reason.Of(err) != reason.PolicyVersion {
			break
		}
	}
	return out, err
}

// apply makes changes that were planned against a version of the policies, unless o asks for a dry run.
func (o *PlanOptions) apply(ctx context.Context, version uint64, changes []policy.Change, local bool) (*response[PolicyPlan], error) {
	if o.ExpectVersion != 0 && uint64(o.ExpectVersion) != version {
		p := newProblem(http.StatusConflict, fmt.Sprintf("the policies are at version %d, not at %d", version, o.ExpectVersion))
		p.Reason = reason.PolicyVersion
		return nil, p
	}
	plan := PolicyPlan{Version: version, Changes: convertAll(changes, func(c policy.Change) PolicyChange {
		return PolicyChange{Kind: string(c.Kind), Name: c.Name, Fields: c.Fields, Notes: c.Notes}
	})}
	if len(changes) == 0 {
		return &response[PolicyPlan]{plan}, nil
	}
	req := &tkcoordv1.ApplyPoliciesRequest{ExpectVersion: version, Local: local, Message: o.Message, ForgetUsage: o.ForgetUsage}
	for i := range changes {
		if c := &changes[i]; c.Kind == policy.Delete {
			req.Delete = append(req.Delete, c.Name)
		} else {
			req.Put = append(req.Put, policyproto.ToProto(c.New))
		}
	}
	ctx, cancel := context.WithTimeout(ctx, adminTimeout)
	defer cancel()
	if o.DryRun {
		return plan.withUsageEffects(ctx, req)
	}
	res, err := call[tkcoordv1.ApplyPoliciesResponse](ctx, tkcoordv1.Admin_ApplyPolicies_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	plan.Applied, plan.Version = true, res.Version
	return &response[PolicyPlan]{plan}, nil
}
