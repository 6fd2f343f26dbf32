package rpc

import (
	"flag"
	"os"
	"testing"
)

func TestMain(m *testing.M) {
	flag.Parse()
	_ = flag.Set("test.parallel", "4") // tests of whole nodes mostly wait
	os.Exit(m.Run())
}
