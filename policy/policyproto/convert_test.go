package policyproto

import (
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/timezone"
)

// Policies of every kind survive a round trip through their protobuf messages.
func TestPolicyOnTheWire(t *testing.T) {
	data, err := os.ReadFile("../testdata/good/every-kind.yaml")
	if err != nil {
		t.Fatal(err)
	}
	f, err := policy.Parse("every-kind.yaml", data)
	if err != nil {
		t.Fatal(err)
	}
	data, err = os.ReadFile("../testdata/good/plans.yaml")
	if err != nil {
		t.Fatal(err)
	}
	plans, err := policy.Parse("plans.yaml", data)
	if err != nil {
		t.Fatal(err)
	}
	f.Policies = append(f.Policies, plans.Policies...)
	kinds := map[policy.Kind]bool{}
	for _, p := range f.Policies {
		kinds[p.Kind] = true
		encoded, err := Marshal(p)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := Unmarshal(encoded); err != nil || !got.Equal(p) {
			t.Errorf("sent %+v, got %+v, %v", p, got, err)
		}
	}
	if len(kinds) != int(policy.Domain)+1 || !kinds[policy.Domain] {
		t.Errorf("the file has kinds %v, want all", kinds)
	}
}

// FromProto rejects values that a Policy cannot represent, and leaves other checks to Validate.
func TestFromProtoRefuses(t *testing.T) {
	fixed := &tkcoordv1.Cadence{Kind: "fixed", PeriodMs: 1000}
	for _, tc := range []struct {
		name string
		w    *tkcoordv1.Policy
		want string
	}{
		{"an empty kind means limit", &tkcoordv1.Policy{Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed}, ""},
		{"nothing", nil, "a name must have"},
		{"kind", &tkcoordv1.Policy{Kind: "Plain"}, `kind: got "Plain", want one of limit, fairShare, concurrency, domain`},
		{"cadence", &tkcoordv1.Policy{Cadence: &tkcoordv1.Cadence{Kind: "hourly"}}, `cadence.kind: got "hourly", want one of fixed, `},
		{"no cadence", &tkcoordv1.Policy{Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1}, "unknown cadence kind 0"},
		{"a rate beside a ledger", &tkcoordv1.Policy{
			Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed, Rate: &tkcoordv1.Rate{},
		}, "must have the parameters of fixedWindow"},
		{"negative batch", &tkcoordv1.Policy{
			Name: "p", Strategy: "fixedWindow", Limit: 1, MaxKeys: 1, Cadence: fixed, Leasing: &tkcoordv1.Leasing{ByNodes: true, Batch: -1},
		}, "batch -1 is outside"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			p, err := FromProto(tc.w, timezone.Compile)
			if err == nil {
				err = p.Validate()
			}
			if tc.want == "" && err != nil || tc.want != "" && (err == nil || !strings.Contains(err.Error(), tc.want)) {
				t.Errorf("got %+v, %v, want error %q", p, err, tc.want)
			}
		})
	}
}

// Unmarshal refuses a message from which replicas of two releases, or on two machines, could get different policies.
func TestUnmarshalRefuses(t *testing.T) {
	const unknown = "is unknown to this version"
	addField := func(m proto.Message) {
		m.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 9999, protowire.VarintType), 1))
	}
	for _, tc := range []struct {
		name   string
		change func(*tkcoordv1.Policy)
		want   string
	}{
		{"nothing", func(*tkcoordv1.Policy) {}, ""},
		{"a new field", func(p *tkcoordv1.Policy) { addField(p) }, unknown},
		{"a new field of a cadence", func(p *tkcoordv1.Policy) { addField(p.Cadence) }, unknown},
		{"a new field of a plan", func(p *tkcoordv1.Policy) { addField(p.Plans["b"]) }, unknown},
		{"a new field within a window", func(p *tkcoordv1.Policy) { addField(p.Windows[1].Rate) }, unknown},
		{"a zone without rules", func(p *tkcoordv1.Policy) { p.Cadence.Timezone = "Europe/Paris" }, "the rules of the time zone"},
	} {
		message := &tkcoordv1.Policy{
			Cadence: &tkcoordv1.Cadence{Kind: "day"}, Plans: map[string]*tkcoordv1.LimitSize{"a": {}, "b": {}, "c": {}},
			Windows: []*tkcoordv1.Policy{{}, {Rate: &tkcoordv1.Rate{}}, {}},
		}
		tc.change(message)
		encoded, err := proto.Marshal(message)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := Unmarshal(encoded); (err == nil) != (tc.want == "") || err != nil && !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: got the error %v, want %q", tc.name, err, tc.want)
		}
	}
}
