package catalog

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// An error message lists only as many policies as clients accept, and gives the number of the rest.
func TestListIsBounded(t *testing.T) {
	var all []fsm.PolicyStatus
	for i := range 200 {
		p := policy.Policy{Name: fmt.Sprintf("policy-%04d", i), Strategy: policy.FixedWindow, Overdraft: true, Limit: 1}
		all = append(all, fsm.PolicyStatus{Policy: p})
	}
	text := newSnapshot(1, all).checkNames()
	if len(text) > maxListedBytes+100 || !strings.HasPrefix(text, `"policy-0000", "policy-0001", `) || !strings.HasSuffix(text, " more") {
		t.Errorf("%d bytes: %.100s ... %s", len(text), text, text[len(text)-50:])
	}
	if text := newSnapshot(1, nil).checkNames(); text != "(none)" {
		t.Errorf("of none: %s", text)
	}
}
