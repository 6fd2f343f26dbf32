package run

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// Options give the directory and the programs for a run.
type Options struct {
	Dir     string // of the run; made, and must not hold another run
	Node    string // path of tkcoord
	Client  string // tkjepsen, whose edge command the clients are
	Version string // of tkcoord, for the report
	Mutant  string // active in both programs, for the report
	// NoFaultHooks is true if Node was built without the faults tag. The scenario must then not
	// require host.CanHooks.
	NoFaultHooks bool
	// Command is the command line that repeats the run, without the flags of the scenario.
	Command string
	// KeepData keeps the nodes' data directories also if the run passes.
	KeepData bool
	// Progress receives what happens, line by line.
	Progress io.Writer
}

// Programs are the executables of a run. They are built once, and any number of runs can use them.
type Programs struct{ Node, Client string }

// clientProgram is the package that clients are built from.
const clientProgram = "github.com/tkcoord/tkcoord/jepsen/cmd/tkjepsen"

// BuildMutants builds the programs of a run into a directory, with the overlay of the mutants. Nodes,
// clients and checkers then have the selected mutant alike, as they would if nobody had noticed it.
func BuildMutants(ctx context.Context, dir, overlay string) (Programs, error) {
	p := Programs{Node: filepath.Join(dir, "tkcoord"), Client: filepath.Join(dir, "tkjepsen")}
	for _, b := range []struct{ pkg, out string }{{host.Program, p.Node}, {clientProgram, p.Client}} {
		if err := host.Build(ctx, host.BuildOptions{Package: b.pkg, Overlay: overlay, Out: b.out}); err != nil {
			return p, err
		}
	}
	return p, nil
}

// prepare makes the directory of a run.
func (o *Options) prepare() error {
	if o.Node == "" || o.Client == "" {
		return errors.New("no programs to run")
	}
	dir, err := filepath.Abs(o.Dir)
	if err != nil {
		return err
	}
	o.Dir = dir
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	if len(entries) > 0 {
		return fmt.Errorf("%s is not empty: every run has a directory of its own, so give another --name or --out", dir)
	}
	return nil
}
