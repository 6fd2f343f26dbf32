// Package cli implements the tkcoord command: its subcommands, flags, output and exit codes.
package cli

import (
	"context"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"
)

// devProgramName is the name under which the program runs tkcoord dev. The image has a link with this
// name, for CI services that can choose a container's entry point but not its arguments.
const devProgramName = "tkcoord-dev"

// relayProgramName is the name under which the program runs tkcoord envoy-gateway. Envoy Gateway
// starts its rate limit service as /bin/ratelimit, without arguments, so the image has a link with
// this name.
const relayProgramName = "ratelimit"

// duplicateSignalTime is the time after the first SIGINT or SIGTERM in which further ones are ignored.
// Launchers such as npx pass on a Ctrl-C that the terminal has already sent to the whole process group.
const duplicateSignalTime = time.Second

// Main runs the command line of this process and returns its exit code.
func Main() int {
	if code, isSupervisor := runAsSupervisor(); isSupervisor {
		return code
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, func() { time.AfterFunc(duplicateSignalTime, stop) }) // A later signal kills the process immediately.
	args := os.Args[1:]
	switch filepath.Base(os.Args[0]) {
	case devProgramName:
		args = append([]string{"dev"}, args...)
	case relayProgramName:
		args = append([]string{"envoy-gateway"}, args...)
	}
	return run(ctx, args, os.Stdin, os.Stdout, os.Stderr)
}
