//go:build slow

package frontends

import (
	"slices"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// allScenarios is the number of scenarios in this test and TestFrontEndsAgree together.
const allScenarios = 8

// This test continues TestFrontEndsAgree with the next seeds.
func TestFrontEndsAgreeWithMoreSeeds(t *testing.T) {
	if testing.Short() {
		t.Skip("short runs use the race detector, for which the scenarios of TestFrontEndsAgree are enough")
	}
	runScenarios(t, slices.Collect(testenv.Seeds(allScenarios))[quickScenarios:])
}
