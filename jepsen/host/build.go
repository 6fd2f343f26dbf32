package host

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/tkcoord/tkcoord/jepsen/mutant/active"
)

// Program is the package that nodes are built from.
const Program = "github.com/tkcoord/tkcoord/cmd/tkcoord"

// BuildOptions configure the build of a program of this module.
type BuildOptions struct {
	Package string // import path
	Overlay string // file for the flag -overlay, from package mutant
	Race    bool   // with the race detector, which makes it several times slower
	// NoFaults leaves out the faults tag, so that the program has no fault hooks, like a release.
	NoFaults bool
	Out      string // file to write
}

// Build compiles a program with the Go toolchain. It must run within the
// module.
func Build(ctx context.Context, o BuildOptions) error {
	if active.Name != "" && o.Overlay == "" {
		return fmt.Errorf("%s is set, but %s would be built without the mutants", active.Variable, o.Package)
	}
	if err := os.MkdirAll(filepath.Dir(o.Out), 0o755); err != nil {
		return err
	}
	args := []string{"build", "-o", o.Out}
	if !o.NoFaults {
		args = append(args, "-tags", "faults")
	}
	if o.Race {
		args = append(args, "-race")
	}
	if o.Overlay != "" {
		args = append(args, "-overlay", o.Overlay)
	}
	cmd := exec.CommandContext(ctx, "go", append(args, o.Package)...)
	var output bytes.Buffer
	cmd.Stdout, cmd.Stderr = &output, &output
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("go %s: %w\n%s", strings.Join(cmd.Args[1:], " "), err, output.Bytes())
	}
	return nil
}
