package policy

import (
	"strings"
	"testing"
)

// servedOperations lists the names of the operations that p serves.
func servedOperations(p *Policy) string {
	var names []string
	for op := range Operation(len(operationNames)) {
		if p.Serves(op) {
			names = append(names, op.String())
		}
	}
	return strings.Join(names, " ")
}

// TestServes lists the operations of native policies, so that a new operation must be added here. TestThrottleKitBlocks has
// those of converted policies.
func TestServes(t *testing.T) {
	const (
		window = "limit: 5, period: 1m"
		rpcs   = "charge check peek forecast debit"
	)
	for _, tc := range []struct{ spec, want string }{
		{window, rpcs + " lease"},
		{"limit: 5, period: month", rpcs + " lease"},
		{window + ", strategy: gcra", rpcs + " lease"},
		{window + ", strategy: tokenBucket", rpcs + " lease"},
		{window + ", strategy: slidingWindow", rpcs + " lease"},
		{window + ", strategy: slidingWindowLog", rpcs + " lease"},
		{window + ", strategy: leakyBucket, maxDelay: 1s", rpcs},
		{window + ", overdraft: true", rpcs + " lease"},
		{window + ", counter: team", rpcs},
		{window + ", leasing: never", rpcs + " lease"},
		{window + ", leasing: {batch: 2}", rpcs + " lease"},
		{window + ", leasing: {}, failOpen: false, fleetLeases: true", rpcs + " lease reserve"},
		{window + ", fairShare: true", "charge check peek debit lease"},
		{window + ", concurrency: {limit: 2}", "admit"},
		{"concurrency: {limit: 2}", "admit acquire"},
		{"concurrency: {limit: 2, perKey: true}", "admit acquire"},
	} {
		p := &mustParse(t, nativeFile(tc.spec))[0]
		if got := servedOperations(p); got != tc.want {
			t.Errorf("%s serves %q, want %q", tc.spec, got, tc.want)
		}
		if got := p.ContractStrategy(); got != p.Strategy {
			t.Errorf("%s: ContractStrategy() = %q, want %q", tc.spec, got, p.Strategy)
		}
	}
	domain := NewDomain("d", nil)
	if got := servedOperations(&domain); got != "" {
		t.Errorf("a domain serves %q, want nothing", got)
	}
}
