//go:build slow

package testcluster_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A region and its edge spend 600 units of a month. The period is then changed, and the policy is deleted
// and added again. Each of the two changes lets the key spend one further limit, and no more.
func TestForgetUsageInRegions(t *testing.T) {
	const (
		month = "version: 2\npolicies: {api: {limit: 1000, period: month}}"
		week  = "version: 2\npolicies: {api: {limit: 1000, period: week}}"
		day   = "version: 2\npolicies: {api: {limit: 1000, period: day}}"
	)
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, month, testcluster.WithNodes(3))
		region := root.NewRegion("eu")
		limiter := region.NewEdge().Limiter("api")
		spend := func(n int) (allowed int) {
			for range n {
				if limiter.Allow(t.Context(), "ann", 10) {
					allowed += 10
				}
				time.Sleep(10 * time.Millisecond)
			}
			return allowed
		}
		used := spend(60)
		time.Sleep(70 * time.Second) // The region reports the key of which it is the home.

		change := &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"api"}, ForgetUsage: []string{"ap", "api2", "b*"}}
		for _, n := range root.Nodes {
			admin := tkcoordv1.NewAdminClient(n.Conn())
			preview, err := admin.PreviewPolicies(t.Context(), &tkcoordv1.PreviewPoliciesRequest{Delete: change.Delete})
			if e := preview.GetEffects(); len(e) != 1 || e[0].Keys != 1 || e[0].Units < int64(used) || !e[0].NeedsConsent {
				t.Fatalf("after %d units, the preview is %v, %v", used, preview, err)
			}
			if _, err := admin.ApplyPolicies(t.Context(), change); reason.Of(err) != reason.ForgetsUsage {
				t.Fatalf("a deletion whose forget_usage names other policies: got %v", err)
			}
			typo := &tkcoordv1.ApplyPoliciesRequest{Delete: []string{"api", "ipa"}}
			if _, err := admin.ApplyPolicies(t.Context(), typo); status.Code(err) != codes.NotFound {
				t.Errorf("a deletion that also names an unknown policy: got %v", err)
			}
			flood := &tkcoordv1.PreviewPoliciesRequest{Delete: slices.Repeat(change.Delete, 100_000)}
			if _, err := admin.PreviewPolicies(t.Context(), flood); status.Code(err) != codes.InvalidArgument {
				t.Errorf("a preview with more names than a change can have: got %v", err)
			}
		}

		// The revoked windows end within one maximum lease TTL, and the new ones begin then.
		wantOneLimit := func(after string) {
			time.Sleep(15 * time.Minute)
			if used := spend(150); used != 1000 {
				t.Errorf("after %s, %d units were admitted under a limit of 1000", after, used)
			}
		}
		root.ApplyPolicies(week)
		wantOneLimit("a new period")
		change.ForgetUsage = []string{"api"}
		if _, err := tkcoordv1.NewAdminClient(root.Conn()).ApplyPolicies(t.Context(), change); err != nil {
			t.Fatal(err)
		}
		root.ApplyPolicies(day)
		wantOneLimit("a deletion")
	})
}
