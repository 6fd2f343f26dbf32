package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/jepsen/mutant"
)

func newOverlayCommand() *cobra.Command {
	var nextFormat bool
	c := &cobra.Command{
		Use:   "overlay DIR",
		Short: "Write the source files with all mutants, for builds and tests of your own",
		Long: `Overlay writes the source files that the mutants edit to DIR, and prints the file
to give to the flag -overlay of the go command. In a program that is built with it,
the environment variable TK_MUTANT selects a mutant by its name.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			patches := mutant.Bugs()
			if nextFormat {
				patches = []mutant.Patch{mutant.NextFormat()}
			}
			overlay, err := mutant.WriteOverlay(cmd.Context(), args[0], patches...)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintln(cmd.OutOrStdout(), overlay)
			return err
		},
	}
	c.Flags().BoolVar(&nextFormat, "next-format", false, "write the artificial next log format of tkjepsen upgrade instead of the mutants")
	return c
}
