//go:build !faults

package cli

import (
	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/transport"
)

// A binary that is built without the faults tag has no fault hooks.

type faultOptions struct{}

func registerFaults(*pflag.FlagSet, *serveOptions) {}

func injectFaults(o *serveOptions, _ *transport.NodeConfig) error {
	_ = o.faultOptions // empty in this build
	return nil
}
