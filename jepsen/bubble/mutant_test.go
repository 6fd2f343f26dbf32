//go:build mutants

package bubble

import "testing"

// maxMutantSeeds is how many seeds a mutant may survive.
const maxMutantSeeds = 60

// TestMutant requires that the mutant of this build is found. Without one it
// fails, as it should:
//
//	go test -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=ack-early" ./jepsen/bubble -run Mutant -v
func TestMutant(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+maxMutantSeeds; seed++ {
		for _, run := range []func(*cluster){(*cluster).runHealthy, (*cluster).runKeyChanges, (*cluster).runPending, (*cluster).run} {
			if c := inBubble(t, seed, run); len(c.violations) > 0 {
				t.Logf("found by seed %d: %s", seed, c.violations[0])
				return
			}
		}
	}
	t.Fatalf("%d seeds found nothing, or this build has no mutant", maxMutantSeeds)
}
