package fsm

import (
	"flag"
	"os"
	"runtime/debug"
	"testing"
)

// The tests mostly allocate tables for short-lived machines. TestMain therefore makes the garbage
// collector run at a memory limit instead of every few MB, which halves the tests' CPU time.
// Benchmarks run with the default settings.
func TestMain(m *testing.M) {
	flag.Parse()
	if flag.Lookup("test.bench").Value.String() == "" {
		debug.SetGCPercent(-1)
		debug.SetMemoryLimit(256 << 20)
	}
	os.Exit(m.Run())
}
