// Command tkbench produces the measurements in docs/performance.md and docs/evaluation.md. It
// benchmarks and overloads clusters of real node processes, measures regions, and evaluates lease
// sizing on virtual time.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := newRootCommand().ExecuteContext(ctx)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "tkbench:", err)
		os.Exit(1)
	}
}

func newRootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:           "tkbench",
		Short:         "Measure the performance of tkcoord",
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.AddCommand(newRunCommand(), newEvalCommand(), newRegionsCommand(), newOverloadCommand())
	return root
}

// registerProgramFlag adds the flag that names the tkcoord executable to measure.
func registerProgramFlag(cmd *cobra.Command, path *string) {
	cmd.Flags().StringVar(path, "tkcoord", "", "`path` of the tkcoord program to measure; by default it is built from this repository")
}

// prepareProgram returns the absolute form of path, the value of --tkcoord. If that is empty, it builds tkcoord into dir, with its fault
// hooks if withHooks is true, and returns the path of the result.
func prepareProgram(ctx context.Context, path, dir string, withHooks bool) (string, error) {
	if path != "" {
		return filepath.Abs(path)
	}
	path = filepath.Join(dir, "bin", "tkcoord")
	return path, host.Build(ctx, host.BuildOptions{Package: host.Program, NoFaults: !withHooks, Out: path})
}
