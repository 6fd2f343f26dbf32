package cli

import (
	"strings"
	"testing"
)

// The output of policy convert is a native file that defines the same policies as the original.
func TestPolicyConvert(t *testing.T) {
	for _, tt := range []struct {
		name, file string
		want       string // a part of the output
	}{
		{"ThrottleKit", `version: 1
limiters:
  bucket: {strategy: tokenBucket, capacity: 10, refillPerSec: 0.1}
  daily: {strategy: quota, limit: 10, resetCadence: calendar-day, offsetMinutes: 60}
  jobs:
    concurrency: {maxLimit: 20}
  tenants:
    fairEscrow: {limit: 10, windowMs: 60000}
  tokens:
    tokenBudget: {budget: 1000, windowMs: 3600000}
`, "  tokens:\n    limit: 1000\n    period: 1h\n    overdraft: true\n"},
		{"ratelimit", shopDomain, "domains:\n  shop:\n"},
		{"native", "policies: {api: {strategy: fixedWindow, limit: 5, period: 60s}}", "  api:\n    limit: 5\n    period: 1m\n"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			original := fileOf(t, "original.yaml", tt.file)
			r := tkcoord(t, "policy", "convert", "-f", original, "--addr", refusing(t))
			r.wants(t, exitDone, "")
			if !strings.HasPrefix(r.stdout, "version: 2\n") || !strings.Contains(r.stdout, tt.want) {
				t.Errorf("got\n%swant a file of version 2 with\n%s", r.stdout, tt.want)
			}
			if again := tkcoordStdin(t, strings.NewReader(r.stdout), "policy", "convert", "-f", "-"); again != r {
				t.Errorf("converting the output gives %+v, want %+v", again, r)
			}

			c := startCluster(t, 1)
			c.on("policy", "apply", "-f", original).wants(t, exitDone, "")
			converted := fileOf(t, "converted.yaml", r.stdout)
			c.on("policy", "preview", "-f", converted, "--prune", "--detailed-exitcode").wants(t, exitDone, "")
			c.on("policy", "apply", "-f", converted, "--prune").wants(t, exitDone, "")
			if version := c.fake.Machine().PolicyVersion(); version != 1 {
				t.Errorf("the policies are at version %d, want 1", version)
			}
		})
	}
}

func TestPolicyConvertErrors(t *testing.T) {
	chdirToTree(t, map[string]string{
		"native.yaml":      "policies:\n  api:\n    limit: 5\n    period: soon\n",
		"throttlekit.yaml": "limiters:\n  api:\n    strategy: gcra\n    period: 1s\n    limit: many\n",
		"ratelimit.yaml":   shopDomain + "typo: 1\n",
		"unknown.yaml":     "limiters:\n  api: {strategy: gcra, limit: 5, period: 1s, brust: 5}\n",
	})
	for args, line := range map[string]string{
		"native.yaml": "native.yaml:4", "throttlekit.yaml": "throttlekit.yaml:5", "ratelimit.yaml": "ratelimit.yaml:5",
		"unknown.yaml --strict": "unknown.yaml:2",
	} {
		r := tkcoord(t, strings.Fields("policy convert -f "+args)...)
		r.wants(t, exitFailed, line+`: .*\ntkcoord: policy convert: .* has 1 problem\n`)
		if r.stdout != "" {
			t.Errorf("%s: got the output %q, want none", args, r.stdout)
		}
	}
	tkcoord(t, "policy", "convert", "-f", "unknown.yaml").wants(t, exitDone, `warning: unknown.yaml:2: .*\n`)
	tkcoord(t, "policy", "convert").wants(t, exitUsage, `tkcoord: policy convert: -f is required.*\n`)
}
