// Package cli implements the tkcoord command: its subcommands, flags, output and exit codes.
package cli

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

// Main runs the command line of this process and returns its exit code.
func Main() int {
	if code, isSupervisor := runAsSupervisor(); isSupervisor {
		return code
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal kills the process immediately
	return run(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
}
