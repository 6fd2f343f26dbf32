// Command tkcoord is the coordinator and its tools: a node, and the commands
// that ask a cluster, change its policies and try them.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

func main() {
	if code, isSupervisor := runAsSupervisor(); isSupervisor {
		os.Exit(code)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process at once
	code := run(ctx, os.Args[1:], os.Stdin, os.Stdout, os.Stderr)
	os.Exit(code)
}
