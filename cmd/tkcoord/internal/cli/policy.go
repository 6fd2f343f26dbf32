package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("policy", "Show and change the limits that a cluster enforces",
		newPolicyGetCommand(a),
		newPolicyStatusCommand(a),
		newPolicyPreviewCommand(a),
		newPolicyApplyCommand(a),
		newPolicyDeleteCommand(a),
		newPolicyHistoryCommand(a),
		newPolicyDiffCommand(a),
		newPolicyRollbackCommand(a),
		newPolicyShadowCommand(a),
		newPolicyEnforceCommand(a),
		newPolicyReopenCommand(a),
		newPolicyReleaseAssumedCommand(a),
		newPolicyRevokeCommand(a),
		newPolicyMatchCommand(a),
		newPolicyConvertCommand(a),
	)
	cmd.GroupID = groupPolicies
	cmd.Example = `  tkcoord policy get > limits.yaml
  tkcoord policy preview -f limits.yaml
  tkcoord policy apply -f limits.yaml`
	return cmd
}

// getPolicies returns the named policies with their counters, or all policies if there are no
// names.
func getPolicies(ctx context.Context, c *client, names ...string) (*tkcoordv1.GetPoliciesResponse, error) {
	return fetchPolicies(ctx, c, &tkcoordv1.GetPoliciesRequest{Names: names})
}

func fetchPolicies(ctx context.Context, c *client, req *tkcoordv1.GetPoliciesRequest) (*tkcoordv1.GetPoliciesResponse, error) {
	return callCluster(ctx, c, retrySafe, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetPoliciesResponse, error) {
		return tkcoordv1.NewAdminClient(conn).GetPolicies(ctx, req)
	})
}

// A policySet holds the policies of one version.
type policySet struct {
	*tkcoordv1.GetPoliciesResponse
	// all has an element for each element of Policies.
	all []policy.Policy
}

// fetchVersion returns the policies of a version, or the current ones if version is nil.
func fetchVersion(ctx context.Context, c *client, version *uint64) (policySet, error) {
	res, err := fetchPolicies(ctx, c, &tkcoordv1.GetPoliciesRequest{Version: version})
	if err != nil {
		return policySet{}, err
	}
	all, err := policiesFromProto(res)
	return policySet{res, all}, err
}

// policiesFromProto converts and validates the policies in a response.
func policiesFromProto(res *tkcoordv1.GetPoliciesResponse) ([]policy.Policy, error) {
	all := make([]policy.Policy, len(res.Policies))
	for i, s := range res.Policies {
		p, err := wire.PolicyFromProto(s.Policy)
		if err == nil {
			err = p.Validate()
		}
		if err != nil {
			return nil, hint(fmt.Errorf("policy %q: %w", s.Policy.GetName(), err), "the cluster may be newer than this program, %s",
				buildVersion())
		}
		all[i] = p
	}
	return all, nil
}
