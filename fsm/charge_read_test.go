package fsm

import (
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// generatedKeys returns the policies and the keys that the generator uses.
func generatedKeys() (policies, keys []string) {
	return []string{"p0", "p1", "p2"}, []string{"k0", "k1", "k2"}
}

// TestReadsAgreeWithCharges compares the views of each key in a random state. They must not change the state, a list must
// show what Describe does, and a test must predict the charge, unless that has to wait for a recall.
func TestReadsAgreeWithCharges(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		_, m := drawLog(rt, 25, tightSettings())
		apply(rt, m, m.now) // An entry without commands applies the expiries that are due.
		before := m.Freeze().Digest()
		policies, keys := generatedKeys()
		for _, name := range policies {
			checkListAgreesWithDescribe(rt, m, name)
		}
		c := &Charge{Parts: []Part{{
			Policy: rapid.SampledFrom(policies).Draw(rt, "policy"), Key: rapid.SampledFrom(keys).Draw(rt, "key"),
			Cost: rapid.SampledFrom([]int64{1, 2, 7, 40}).Draw(rt, "cost"),
		}}}
		tested, err := m.Test(c, m.now)
		if m.Freeze().Digest() != before {
			rt.Fatal("a read has changed the state")
		}
		res := apply(rt, m, m.now, c).Results[0]
		switch {
		case (err == nil) != (res.Err == nil):
			rt.Fatalf("%+v: the test fails with %v, and the charge with %v", c, err, res.Err)
		case err != nil:
		case res.Wait != nil && !tested[0].Allowed:
			rt.Fatalf("%+v waits for a recall, but is tested as %+v", c, tested[0])
		case res.Wait == nil && res.Decisions[0].Reason != strategy.ReasonLeasedElsewhere && tested[0].Allowed != res.Decisions[0].Allowed:
			rt.Fatalf("%+v is tested as %+v, and decided as %+v", c, tested[0], res.Decisions[0])
		}
	})
}

func checkListAgreesWithDescribe(t *rapid.T, m *Machine, name string) {
	view := m.Freeze()
	page, _, _ := view.ListKeys(KeyQuery{Policy: name, Selection: AllKeys, MaxKeys: MaxListedKeys})
	for _, listed := range page {
		described, err := m.Keys().Describe(name, listed.Key, policy.Requested{}, m.now)
		described.Holders = nil
		for i := range described.Windows {
			described.Windows[i].Holders = nil
		}
		if err != nil || !reflect.DeepEqual(listed, described) {
			t.Fatalf("policy %s lists\n%+v, and describes\n%+v, %v", name, listed, described, err)
		}
	}
}

// A test under a fair share must not make the tenant active, which would lower the shares of the others.
func TestTestLeavesFairSharesAlone(t *testing.T) {
	j := newJournal(t, DefaultSettings(), parsePolicyFile(t, "version: 2\npolicies: {p: {limit: 100, period: 1s, fairShare: true}}")...)
	j.must(&Charge{Mode: ModeTest, Parts: []Part{{Policy: "p", Key: "bob", Cost: 1}}})
	if d := j.must(NewCheck("p", 1, "ann")).Decisions[0]; d.Limit != 100 {
		t.Errorf("the only tenant got %+v, want the whole budget", d)
	}
}
