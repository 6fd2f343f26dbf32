// Package testenv connects tests to the scripts in .ci. It gives randomised tests their seed,
// and it tells the scripts about tools that a test needed and did not find.
package testenv

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
)

const (
	// seedVariable holds the seed of randomised tests, as a decimal number.
	seedVariable = "TKTEST_SEED"
	// missingVariable holds the path of the file to which ReportMissing appends.
	missingVariable = "TKTEST_MISSING_TOOLS"
)

// Seed returns the seed of randomised tests: the value of TKTEST_SEED, or 1 if that
// variable is empty. It panics if the value is not an unsigned 64-bit number.
func Seed() uint64 {
	text := os.Getenv(seedVariable)
	if text == "" {
		return 1
	}
	seed, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		panic(fmt.Sprintf("%s: %v", seedVariable, err))
	}
	return seed
}

// Seeds returns n consecutive seeds, starting with Seed.
func Seeds(n int) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		first := Seed()
		for i := range uint64(n) {
			if !yield(first + i) {
				return
			}
		}
	}
}

// Rand returns a generator that is seeded with Seed and is safe for concurrent use. Generators
// with different stream numbers produce different sequences.
func Rand(stream uint64) *rand.Rand {
	return rand.New(&lockedSource{source: rand.NewPCG(Seed(), stream)})
}

type lockedSource struct {
	mu     sync.Mutex
	source rand.Source
}

func (s *lockedSource) Uint64() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.source.Uint64()
}

// ReportMissing records that work was left out because this machine lacks a tool or a
// capability. The name of the tool is one word. The scripts in .ci fail the running step unless
// .ci/optional-tools lists that name. Outside these scripts, ReportMissing does nothing.
func ReportMissing(tool string, reason any) error {
	path := os.Getenv(missingVariable)
	if path == "" {
		return nil
	}
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return fmt.Errorf("report that %s is missing: %w", tool, err)
	}
	defer file.Close()
	oneLine := strings.Join(strings.Fields(fmt.Sprint(reason)), " ")
	if _, err := fmt.Fprintln(file, tool, oneLine); err != nil {
		return fmt.Errorf("report that %s is missing: %w", tool, err)
	}
	return nil
}

// A Test is the part of testing.TB that SkipMissing needs. Programs import this package too, so
// it does not import package testing.
type Test interface {
	Helper()
	Fatal(args ...any)
	Skipf(format string, args ...any)
}

// SkipMissing reports a missing tool as ReportMissing does, and skips the test.
func SkipMissing(t Test, tool string, reason any) {
	t.Helper()
	if err := ReportMissing(tool, reason); err != nil {
		t.Fatal(err)
	}
	t.Skipf("%s is not available: %v", tool, reason)
}

// Value returns v. It lets a test use a result in an expression if the error does not matter.
func Value[T any](v T, _ error) T { return v }
