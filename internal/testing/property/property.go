// Package property runs the property tests of package rapid with a fixed seed, so that a plain
// `go test` has the same verdict every time. It is separate from package testenv, which programs
// import too.
package property

import (
	"flag"
	"os"
	"strconv"
	"sync"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// Check is like rapid.Check, with other defaults. Unless -rapid.seed or RAPID_SEED selects a seed,
// the seed is testenv.Seed instead of a random one. A failure prints the seed that repeats it, and
// writes no file into the checkout. Parallel tests may call Check at the same time.
func Check(t rapid.TB, property func(*rapid.T)) {
	t.Helper()
	if err := setDefaults(); err != nil {
		t.Fatalf("configure package rapid: %v", err)
	}
	rapid.Check(t, property) //nolint:forbidigo // This is the one permitted call.
}

// setDefaults changes the flags of package rapid, which has no other way to configure it.
var setDefaults = sync.OnceValue(func() error {
	// The go command repeats a cached result unless a variable has changed that was read while the tests
	// ran. Package rapid reads its variables earlier, so they are read again here.
	for _, name := range []string{"RAPID_SEED", "RAPID_CHECKS", "RAPID_STEPS"} {
		os.Getenv(name)
	}
	if err := flag.Set("rapid.nofailfile", "true"); err != nil {
		return err
	}
	if flag.Lookup("rapid.seed").Value.String() != "0" {
		return nil
	}
	seed := max(1, testenv.Seed()) // To package rapid, 0 means a random seed.
	return flag.Set("rapid.seed", strconv.FormatUint(seed, 10))
})
