// Command tkmodel is the model checker. It explores the states of tkcoord's real code and of
// abstract protocol models. Package jepsen/model/cli implements its commands.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"

	"github.com/tkcoord/tkcoord/jepsen/model/cli"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := cli.Command().ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "tkmodel:", err)
	}
	os.Exit(cli.ExitCode(err))
}
