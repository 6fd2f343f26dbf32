package nodelease

import (
	"testing"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/testing/fields"
)

func TestAdmissionDropsNoField(t *testing.T) {
	const notAdmission, onlyInSDK = "the node's credits only admit", "only the SDK reports it"
	fields.CheckConversion(t, func() *edge.Decision { return new(edge.Decision) }, fromEdge, map[string]string{
		"Allowed": notAdmission, "Reason": notAdmission, "RetryAfter": notAdmission, "WindowName": notAdmission,
		"Fallback": "a fallback grants no credits", "FromBalance": "a policy with a balance grants no credits",
		"Held": onlyInSDK, "ResetAfter": onlyInSDK, "Window": onlyInSDK, "Source": onlyInSDK,
		"Shadow": "package decide applies shadow mode", "Unenforced": "package decide applies shadow mode",
	})
}
