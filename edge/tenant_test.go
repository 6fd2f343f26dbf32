package edge

import (
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/policy"
)

func TestTenantSeesItsShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file, err := policy.Parse("test", []byte("version: 2\npolicies:\n  api: { limit: 1000, period: 1m, fairShare: true, "+
			"patterns: { gold: { weight: 3 }, tin: { weight: 1 } } }\n"))
		if err != nil {
			t.Fatal(err)
		}
		api := openEdge(t, newFleet(t, file.Policies...).config("n1")).Limiter("api")
		for tenant, part := range map[string]int64{"gold": 750, "tin": 250} {
			if d, err := api.Check(t.Context(), tenant, 10); err != nil || d.Limit != part || d.Remaining != part-10 {
				t.Errorf("%s: %+v, %v", tenant, d, err)
			}
		}
	})
}
