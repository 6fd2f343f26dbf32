package fsm

import (
	"errors"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy"
)

// The cluster's identity, clock and initial policies are set atomically. When they were set
// separately, a new cluster briefly responded that it knew no policy.
func TestBootstrapIsAtomic(t *testing.T) {
	const at = 1_800_000_000_000
	j := &journal{t: t, m: New()}
	res := j.apply(Bootstrap{
		ClusterID: "c", Settings: DefaultSettings(), At: at, Policies: []policy.Policy{fixed("p", 10, 1000)},
	}).Results[0]
	if res.Err != nil || res.Version != 1 {
		t.Fatalf("Bootstrap = %+v, want version 1 of the policies", res)
	}
	if _, all := j.m.Policies(); j.m.ClusterID() != "c" || j.m.Now() != at || len(all) != 1 {
		t.Errorf("after the first entry: cluster %q at %d with %d policies", j.m.ClusterID(), j.m.Now(), len(all))
	}
	if res := j.apply(Bootstrap{ClusterID: "d", Settings: DefaultSettings()}).Results[0]; !errors.Is(res.Err, ErrAlreadyInitialized) ||
		j.m.ClusterID() != "c" {
		t.Errorf("a second Bootstrap: %v, cluster %q; want ErrAlreadyInitialized and c", res.Err, j.m.ClusterID())
	}
}

// A Bootstrap whose policies are refused changes nothing, because a half-initialized cluster could
// not be bootstrapped again.
func TestRefusedBootstrapChangesNothing(t *testing.T) {
	p := fixed("p", 10, 1000)
	j := &journal{t: t, m: New()}
	res := j.apply(Bootstrap{ClusterID: "c", Settings: DefaultSettings(), At: 5, Policies: []policy.Policy{p, p}}).Results[0]
	if res.Err == nil || j.m.ClusterID() != "" || j.m.Now() != 0 || j.m.PolicyVersion() != 0 {
		t.Errorf("two policies of one name: %v, cluster %q at %d, version %d; want an error and nothing else",
			res.Err, j.m.ClusterID(), j.m.Now(), j.m.PolicyVersion())
	}
}

// A Bootstrap also changes nothing if its policies are each valid, but an Envoy rule names a policy
// that cannot count requests.
func TestBootstrapWithRefusedRuleChangesNothing(t *testing.T) {
	rules := []policy.Rule{{Descriptor: policy.ParseDescriptor("a"), Policy: "lock"}}
	policies := []policy.Policy{policy.NewDomain("d", rules), lockPolicy("lock", 3, true)}
	j := &journal{t: t, m: New()}
	res := j.apply(Bootstrap{ClusterID: "c", Settings: DefaultSettings(), At: 5, Policies: policies}).Results[0]
	if res.Err == nil || !strings.Contains(res.Err.Error(), "is a concurrency limit") {
		t.Fatalf("Bootstrap = %v, want the rule to be refused", res.Err)
	}
	if j.m.ClusterID() != "" || j.m.Now() != 0 || j.m.PolicyVersion() != 0 {
		t.Errorf("cluster %q at %d, version %d; want no change", j.m.ClusterID(), j.m.Now(), j.m.PolicyVersion())
	}
}
