package cli

import (
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// Package server/frontends compares the HTTP API with a reference, but cannot run the CLI. This test closes that gap.
func TestKeyJSONAgreesWithHTTP(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 1, `version: 2
policies:
  calls:
    {limit: 10, period: day, plans: {pro: {limit: 20}}, patterns: {"b*": {limit: 2}},
     windows: {month: {limit: 50, period: month}}}
  trial: {strategy: gcra, limit: 2, period: 3000d, shadow: true}
  slots: {concurrency: {limit: 2, perKey: true}}
`)
	on := func(command string) result {
		return tkcoord(t, append(strings.Fields(command), "--addr", c.members[0].addresses().GRPC, "--timeout", "30s")...)
	}
	for _, command := range []string{
		"key set calls ann --plan pro --note hello", "check calls ann -n 5", "key topup calls ann 3",
		"key refund calls ann 1 --charged-at now",
		"reserve calls ann -n 4 --ttl 1h", "check calls bob -n 2", "key block calls eve --for 1h", "check trial ann -n 2",
	} {
		if got := on(command); got.code != exitDone {
			t.Fatalf("%s: %+v", command, got)
		}
	}

	for _, subject := range []string{"calls ann", "calls bob", "calls eve", "calls new", "trial ann", "trial new", "slots ann"} {
		policy, key, _ := strings.Cut(subject, " ")
		code, body := httpGet(t, c.members[0].cfg.API.Address, "/v1/key?policy="+policy+"&key="+key)
		if code != http.StatusOK {
			t.Fatalf("%s: got status %d: %s", subject, code, body)
		}
		web, cli := flattenJSON(t, body), flattenJSON(t, on("key get "+subject+" -o json").stdout)
		paths := slices.Concat(slices.Collect(maps.Keys(web)), slices.Collect(maps.Keys(cli)))
		for _, path := range paths {
			if web[path] != cli[path] {
				t.Errorf("%s: %s is %v over HTTP and %v in the CLI", subject, path, web[path], cli[path])
			}
		}
	}
}

func TestPolicyAndStatusJSONAgreeWithHTTP(t *testing.T) {
	t.Parallel()
	c := startAtMidday(t, 1, twoPolicies)
	get := func(path string, command ...string) (web, cli map[string]any) {
		code, body := httpGet(t, c.members[0].cfg.API.Address, path)
		if code != http.StatusOK {
			t.Fatalf("%s: got status %d: %s", path, code, body)
		}
		printed := tkcoord(t, append(command, "-o", "json", "--addr", c.members[0].addresses().GRPC, "--timeout", "30s")...)
		return flattenJSON(t, body), flattenJSON(t, printed.stdout)
	}
	if web, cli := get("/v1/policies", "policy", "get"); !maps.Equal(web, cli) || web["policies.0.definition.limit."] == nil {
		t.Errorf("the policies are %v over HTTP and %v in the CLI", web, cli)
	}
	// The values of a status change all the time, and the CLI adds the responses of the other members.
	web, cli := get("/v1/status", "status")
	for path := range web {
		if _, ok := cli[path]; !ok {
			t.Errorf("the status in the CLI lacks %s", path)
		}
	}
}

// flattenJSON returns the values in a JSON text by their paths, such as "windows.0.used". Of the values that
// change as real time passes, it keeps only that they are present.
func flattenJSON(t *testing.T, text string) map[string]any {
	t.Helper()
	var root any
	if err := json.Unmarshal([]byte(text), &root); err != nil {
		t.Fatalf("%v: %s", err, text)
	}
	values := map[string]any{}
	var add func(path, name string, v any)
	add = func(path, name string, v any) {
		switch v := v.(type) {
		case map[string]any:
			for name, member := range v {
				add(path+name+".", name, member)
			}
		case []any:
			for i, element := range v {
				add(path+strconv.Itoa(i)+".", name, element)
			}
		case nil:
			values[path] = "null"
		default:
			values[path] = v
			if slices.Contains([]string{"now_ms", "retry_after_ms", "reset_at_ms", "explanation"}, name) {
				values[path] = "present"
			}
		}
	}
	add("", "", root)
	return values
}
