package httpapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

const yamlType = "application/yaml"

// adminTimeout bounds an operation on policies. The Admin service relies on the deadline of its caller.
const adminTimeout = 10 * time.Second

// maxPreviewAttempts bounds how often one request previews its change to the policies.
const maxPreviewAttempts = 16

// ChangeOptions are the parameters of all changes to policies.
type ChangeOptions struct {
	DryRun        bool     `query:"dry_run" doc:"Only list the changes."`
	ExpectVersion int64    `query:"expect_version" minimum:"1" doc:"Fail with 409 unless the policies are at this version."`
	Message       string   `query:"message" maxLength:"512" doc:"Explains the change in the history and the audit log."`
	ForgetUsage   []string `query:"forget_usage,explode" doc:"A policy, or a prefix and *, whose usage may be forgotten. Repeatable."`
}

type previewResponse = response[jsonv1.PolicyPreview]

type listPoliciesInput struct {
	Name string `query:"name" doc:"Return only this policy, or fail with 404."`
}

type applyPoliciesInput struct {
	ChangeOptions
	Prune bool `query:"prune" doc:"Delete the policies that are not in the file."`
	Local bool `query:"local" doc:"In a region, declares that the policies count only the requests of that region."`
}

type deletePolicyInput struct {
	ChangeOptions
	Name string `query:"name" required:"true" minLength:"1" doc:"The policy to delete."`
}

func addPolicies(api *router) {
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
	api.OpenAPI().Paths[path].Post.RequestBody = &huma.RequestBody{Required: true, Content: map[string]*huma.MediaType{
		yamlType:           {Schema: &huma.Schema{Type: huma.TypeObject}},
		"application/json": {Schema: &huma.Schema{Type: huma.TypeObject}},
	}}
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
	res, err := call(ctx, adminOf, (*service.Admin).GetPolicies, req)
	if err != nil {
		return nil, nil, err
	}
	all, err := wire.PoliciesFromProto("policies", convertAll(res.Policies, (*tkcoordv1.PolicyStatus).GetPolicy))
	return res, all, err
}

func listPolicies(ctx context.Context, in *listPoliciesInput) (*response[jsonv1.PolicyList], error) {
	var names []string
	if in.Name != "" {
		names = []string{in.Name}
	}
	res, all, err := getPolicies(ctx, names...)
	if err != nil {
		return nil, err
	}
	list, err := jsonv1.PolicyListOf(res, all)
	if err != nil {
		return nil, newProblem(http.StatusInternalServerError, "cannot convert the policies: "+err.Error())
	}
	return &response[jsonv1.PolicyList]{list}, nil
}

func applyPolicies(ctx context.Context, in *applyPoliciesInput) (*previewResponse, error) {
	file, err := policy.Parse("body", bodyIn(ctx))
	if err != nil {
		return nil, fileProblem(err)
	}
	out, err := in.retryIfOvertaken(func() (*previewResponse, error) { return in.applyOnce(ctx, file.Policies) })
	if err == nil {
		out.Body.Warnings = convertAll(file.Warnings.List, policy.Problem.String)
	}
	return out, err
}

// applyOnce previews the change from the current policies to the wanted ones, and applies it.
func (in *applyPoliciesInput) applyOnce(ctx context.Context, wanted []policy.Policy) (*previewResponse, error) {
	res, current, err := getPolicies(ctx)
	if err != nil {
		return nil, err
	}
	inherited := make(map[string]bool)
	for _, p := range res.Policies {
		inherited[p.Policy.GetName()] = p.Inherited
	}
	changes := slices.DeleteFunc(policy.Preview(current, wanted, in.Prune), func(c policy.Change) bool {
		prunesInherited := c.Kind == policy.Delete && inherited[c.Name] // A region does not prune the root's policies.
		return c.Kind == policy.Unchanged || prunesInherited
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

func deletePolicy(ctx context.Context, in *deletePolicyInput) (*previewResponse, error) {
	return in.retryIfOvertaken(func() (*previewResponse, error) {
		res, named, err := getPolicies(ctx, in.Name)
		if err != nil {
			return nil, err
		}
		return in.apply(ctx, res.Version, policy.Compare(named, nil), false)
	})
}

// retryIfOvertaken calls attempt, and repeats it if another change has overtaken its preview, unless o
// expects a version.
func (o *ChangeOptions) retryIfOvertaken(attempt func() (*previewResponse, error)) (out *previewResponse, err error) {
	for range maxPreviewAttempts {
		out, err = attempt()
		if o.ExpectVersion != 0 || reason.Of(err) != reason.PolicyVersion {
			break
		}
	}
	return out, err
}

// apply makes changes that were previewed against a version of the policies, unless o asks for a dry run.
func (o *ChangeOptions) apply(ctx context.Context, version uint64, changes []policy.Change, local bool) (*previewResponse, error) {
	if o.ExpectVersion != 0 && uint64(o.ExpectVersion) != version {
		p := newProblem(http.StatusConflict, fmt.Sprintf("the policies are at version %d, not at %d", version, o.ExpectVersion))
		p.Reason = reason.PolicyVersion
		return nil, p
	}
	preview := jsonv1.NewPolicyPreview(version, changes)
	if len(changes) == 0 {
		return &previewResponse{preview}, nil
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
		return dryRun(ctx, preview, req)
	}
	res, err := call(ctx, adminOf, (*service.Admin).ApplyPolicies, req)
	if err != nil {
		return nil, err
	}
	preview.Applied, preview.Version = true, res.Version
	return &previewResponse{preview}, nil
}

// dryRun returns the preview with the effects that the change would have.
func dryRun(ctx context.Context, preview jsonv1.PolicyPreview, change *tkcoordv1.ApplyPoliciesRequest) (*previewResponse, error) {
	req := &tkcoordv1.PreviewPoliciesRequest{Put: change.Put, Delete: change.Delete, Local: change.Local}
	res, err := call(ctx, adminOf, (*service.Admin).PreviewPolicies, req)
	if err != nil {
		return nil, err
	}
	preview.PreviewEffects = jsonv1.PreviewEffectsOf(res)
	return &previewResponse{preview}, nil
}
