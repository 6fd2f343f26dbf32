package jsonv1

import (
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

func zero[T any]() *T { return new(T) }

func TestConversionsDropNoField(t *testing.T) {
	fields.CheckConversion(t, zero, func(d *strategy.Decision) any { return DecisionOf(*d, 0) }, map[string]string{
		"Delay":               "the node holds the response until the delay has passed",
		"Overflow":            "it is only counted in a metric",
		"Contract.Remaining":  "JSON has only the true values",
		"Contract.RetryAfter": "JSON has only the true values",
	})
	fields.CheckConversion(t, zero, SettlementOf, nil)
	fields.CheckConversion(t, zero, KeyStatusOf, nil)
	fields.CheckConversion(t, zero, PreviewEffectsOf, map[string]string{"Version": "the preview has it as base_version"})
}

func TestKeyRecordDropsNoField(t *testing.T) {
	fields.Advise(t, "KeyRecord, KeyRecordOf and KeyRecord.ToChange in server/httpapi/jsonv1/keys.go")
	fields.ChangeEach(t, zero, func(path string, _, w *tkcoordv1.KeyRecord) {
		if got := new(KeyRecordOf(w)).ToChange().Record; !proto.Equal(got, w) {
			t.Errorf("the field %s: {%v} returns as {%v}", path, w, got)
		}
	})
	// A field that is present and zero clears its part, so the mask must name it.
	for field := range reflect.TypeFor[KeyRecord]().Fields() {
		if field.Type.Kind() != reflect.Pointer {
			continue
		}
		var r KeyRecord
		reflect.ValueOf(&r).Elem().FieldByIndex(field.Index).Set(reflect.New(field.Type.Elem()))
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if c := r.ToChange(); !slices.Equal(c.UpdateMask.Paths, []string{name}) || !c.UpdateMask.IsValid(c.Record) {
			t.Errorf("the zero value of %s has the mask %q, want its name in both JSON and protobuf", name, c.UpdateMask.Paths)
		}
	}
}

func TestStatusDropsNoField(t *testing.T) {
	ofLeader := func() *tkcoordv1.StatusResponse { return &tkcoordv1.StatusResponse{Leader: &tkcoordv1.Leader{}} }
	fields.CheckConversion(t, ofLeader, StatusOf, map[string]string{
		"Standalone": "it only tells tkcoord doctor which advice fits", "State.CrowdedPolicies": "the conditions have the same texts",
	})
}

func TestPolicyListDropsNoField(t *testing.T) {
	convert := func(res *tkcoordv1.GetPoliciesResponse) PolicyList {
		list, err := PolicyListOf(res, nil)
		if err != nil {
			t.Fatal(err)
		}
		return list
	}
	fields.CheckConversion(t, zero, convert, map[string]string{
		"Policies.Policy": "the definition comes from the converted policy; see TestDefinitionsAreAPolicyFile",
		"MayHold":         "it only tells tkcoord policy reopen whether there is anything to do",
	})
}

// The definitions in a list, put into a policy file, are the same policies again.
func TestDefinitionsAreAPolicyFile(t *testing.T) {
	names, err := filepath.Glob("../../../policy/testdata/good/*.yaml")
	if err != nil || len(names) == 0 {
		t.Fatalf("no policy files: %v", err)
	}
	for _, name := range names {
		data, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		file, err := policy.Parse(name, data)
		if err != nil {
			t.Fatal(err)
		}
		var res tkcoordv1.GetPoliciesResponse
		for _, p := range file.Policies {
			res.Policies = append(res.Policies, &tkcoordv1.PolicyStatus{Policy: policyproto.ToProto(p)})
		}
		list, err := PolicyListOf(&res, file.Policies)
		if err != nil {
			t.Fatal(err)
		}
		definitions, domains := map[string]any{}, map[string]any{}
		for i, p := range list.Policies {
			if q := &file.Policies[i]; q.Kind == policy.Domain {
				domains[q.EnvoyDomain()] = p.Definition
			} else {
				definitions[p.Name] = p.Definition
			}
		}
		data, err = json.Marshal(map[string]any{"version": 2, "policies": definitions, "domains": domains})
		if err != nil {
			t.Fatal(err)
		}
		again, err := policy.Parse("definitions.json", data)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if changes := NewPolicyPreview(0, policy.Compare(file.Policies, again.Policies)).Changes; len(changes) > 0 {
			t.Errorf("%s: the definitions differ from the policies: %v", name, changes)
		}
	}
}
