package cli

import (
	"fmt"
	"strings"
	"testing"
)

func TestPolicyMatch(t *testing.T) {
	c := startCluster(t, 1).withPolicies(`domain: edge
descriptors:
  - { key: user, rate_limit: { unit: day, requests_per_unit: 10 } }
  - { key: user, value: ann, rate_limit: { unit: day, requests_per_unit: 15 } }
  - { key: user, value: monitor, rate_limit: { unlimited: true } }
  - { key: user, value: mallory, rate_limit: { unit: day, requests_per_unit: 0 } }
  - { key: path, value: /a/*, share_threshold: true, descriptors: [ { key: ip, rate_limit: { unit: hour, requests_per_unit: 1 } } ] }
`)
	for args, want := range map[string]string{
		"user=ann":                 "POLICY KEY RULE edge/user ann user=ann with the limit 15",
		"path=/a/1 ip=x,y=z":       "POLICY KEY RULE edge/path,ip /a/*,x%2Cy=z path=/a/*,ip",
		"user=monitor --unit day":  "POLICY KEY RULE edge/user monitor -",
		"user=ann --unit MINUTE":   "POLICY KEY RULE edge/~1m user=ann -",
		"user=bob -o json":         `{ "rule": "user", "policy": "edge/user", "key": "bob", "limit": 10 }`,
		"user=monitor":             "The rule user=monitor allows all requests, and counts none.",
		"user=mallory":             "The rule user=mallory denies all requests, and counts none.",
		"path=/a/1 ip=x more=than": "No rule matches, so all requests are allowed.",
	} {
		r, code := c.on(strings.Fields("policy match edge "+args)...), exitDone
		if strings.HasSuffix(want, ".") {
			code = exitNo
		}
		r.wants(t, code, "")
		if got := strings.Join(strings.Fields(r.stdout), " "); got != want {
			t.Errorf("%s: got %q, want %q", args, got, want)
		}
	}
	c.on("policy", "match", "edge", "path=/a/1,ip=x").wants(t, exitNo, `warning: .*with spaces\n`)
	c.on("policy", "match", "egde", "user=ann").wants(t, exitFailed, `(?s).*"egde" has no rules.*`)
	c.on("policy", "match", "edge", "ann").wants(t, exitUsage, `(?s).*KEY=VALUE.*`)
	c.on("policy", "match", "edge", "user=ann", "--unit", "days").wants(t, exitUsage, `(?s).*--unit.*`)
}

// Each of these files is larger than a log entry when its rules are written out.
func TestLargeRatelimitFiles(t *testing.T) {
	var addresses, routes strings.Builder
	addresses.WriteString("domain: addresses\ndescriptors:\n- {key: remote_address, rate_limit: {unit: day, requests_per_unit: 5}}\n")
	for i := range 12_000 { // Every other address is blocked.
		fmt.Fprintf(&addresses, "- {key: remote_address, value: 10.%d.%d.%d, rate_limit: {unit: day, requests_per_unit: %d}}\n",
			i*7%256, i/256, i%256, i%2*i)
	}
	routes.WriteString("domain: envoy-gateway-system/public-gateway/https\ndescriptors:\n")
	route := func(i int) string {
		return fmt.Sprintf("httproute/payments-production/checkout-service-%d/rule/0/match/0/checkout-%[1]d_shop_example_com", i)
	}
	for i := range 1000 {
		fmt.Fprintf(&routes, "- {key: %[1]s, value: %[1]s, descriptors: [{key: %[1]s_rule-0-match-0, "+
			"rate_limit: {unit: hour, requests_per_unit: 3}}]}\n", route(i))
	}
	c := startCluster(t, 1)
	for _, tt := range []struct{ file, descriptor, want string }{
		{addresses.String(), "addresses remote_address=10.7.1.1", "with the limit 257"},
		{routes.String(), fmt.Sprintf("envoy-gateway-system/public-gateway/https %[1]s=%[1]s %[1]s_rule-0-match-0=a", route(999)), "%~"},
	} {
		c.on("policy", "apply", "--yes", "-f", fileOf(t, "ratelimit.yaml", tt.file)).wants(t, exitDone, "")
		if r := c.on(strings.Fields("policy match " + tt.descriptor)...); !strings.Contains(r.stdout, tt.want) {
			t.Errorf("%s: got %s%s", tt.descriptor, r.stdout, r.stderr)
		}
	}
}
