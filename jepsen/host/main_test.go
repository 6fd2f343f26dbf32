package host

import (
	"fmt"
	"os"
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/host/fakenode"
)

func TestMain(m *testing.M) {
	fakenode.MainIfRequested()
	if arg := os.Getenv(crashingEnv); arg != "" {
		fmt.Fprintln(os.Stderr, crashingHarness(arg))
		os.Exit(1)
	}
	os.Exit(m.Run())
}
