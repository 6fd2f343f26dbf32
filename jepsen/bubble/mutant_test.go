package bubble

import (
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
)

// maxMutantSeeds is how many seeds a mutant may survive.
const maxMutantSeeds = 60

// TestMutant requires that the selected mutant is found.
func TestMutant(t *testing.T) {
	mutant.SkipUnlessSelected(t)
	for seed := *firstSeed; seed < *firstSeed+maxMutantSeeds; seed++ {
		for _, run := range []func(*cluster){
			(*cluster).runHealthy, (*cluster).runKeyChanges, (*cluster).runInvoiceOnOneNode, (*cluster).runPending, (*cluster).run,
		} {
			if c := inBubble(t, seed, run); len(c.violations) > 0 {
				t.Logf("found by seed %d: %s", seed, c.violations[0])
				return
			}
		}
	}
	t.Fatalf("%d seeds found nothing", maxMutantSeeds)
}
