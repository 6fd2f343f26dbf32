package rpc_test

import (
	"flag"
	"os"
	"testing"
)

func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "4") // Tests with whole nodes mostly wait.
	os.Exit(m.Run())
}
