package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
)

// chooseModelMutants returns the mutants that each model must find, by the model's directory. If there
// are names, it returns only those mutants.
func chooseModelMutants(names []string) (map[string][]string, error) {
	for _, name := range names {
		if bug, _ := mutant.Find(name); len(bug.Models) == 0 {
			return nil, fmt.Errorf("no model must find a mutant %q; see jepsen/mutant/bugs", name)
		}
	}
	chosen := map[string][]string{}
	for _, bug := range mutant.Bugs() {
		for _, model := range bug.Models {
			if len(names) == 0 || slices.Contains(names, bug.Name) {
				chosen[model] = append(chosen[model], bug.Name)
			}
		}
	}
	return chosen, nil
}

// runModels compiles the tests of each model once, and runs its TestMutant with each of its mutants.
func (f *mutantsFlags) runModels(ctx context.Context, out io.Writer, mutants map[string][]string) error {
	overlay, err := f.writeOverlay(ctx)
	if err != nil {
		return err
	}
	root, err := mutant.Root(ctx)
	if err != nil {
		return err
	}
	var verdict error
	for _, model := range slices.Sorted(maps.Keys(mutants)) {
		dir, program := filepath.Join(root, model), filepath.Join(f.out, "bin", model+".test")
		build := exec.CommandContext(ctx, "go", "test", "-c", "-vet=off", "-overlay", overlay, "-o", program, dir)
		if output, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("compile the tests of %s: %w\n%s", model, err, output)
		}
		for _, name := range mutants[model] {
			began := time.Now()
			test := exec.CommandContext(ctx, program, "-test.run=^TestMutant$", "-test.v")
			test.Dir, test.Env = dir, append(os.Environ(), mutant.Setting(name))
			output, err := test.CombinedOutput()
			if ctx.Err() != nil {
				return ctx.Err()
			}
			// The program also succeeds if the test is skipped or does not exist.
			if err != nil || !bytes.Contains(output, []byte("--- PASS: TestMutant ")) {
				fmt.Fprintf(out, "%s%-24s NOT FOUND by %s\n", output, name, model)
				verdict = errFound
				continue
			}
			if f.verbose {
				fmt.Fprintf(out, "%s", output)
			}
			fmt.Fprintf(out, "%-24s found in %.0fs by %s\n", name, time.Since(began).Seconds(), model)
		}
	}
	return verdict
}
