package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"github.com/spf13/cobra"
)

// errNotConfirmed is returned when the user did not confirm a change.
var errNotConfirmed = errors.New("not confirmed: nothing was changed")

// isInteractive reports whether stdin is a terminal, so that the user can answer a prompt. The null
// device, which is the stdin of many services, is also a character device and must be excluded.
func (a *cli) isInteractive() bool {
	f, ok := a.stdin.(interface{ Stat() (fs.FileInfo, error) })
	if !ok {
		return false
	}
	info, err := f.Stat()
	if err != nil || info.Mode()&os.ModeCharDevice == 0 {
		return false
	}
	null, err := os.Stat(os.DevNull)
	return err != nil || !os.SameFile(info, null)
}

// registerYes defines the flag that answers the question of confirm.
func registerYes(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation; required without a terminal")
}

// confirm returns nil if a destructive command may proceed. Every such command must call it before it
// changes anything. yes is the value of --yes, which skips the question.
//
// confirm prints the question to stderr, where it does not mix with the command's output, and reads
// one line from the terminal. It returns errNotConfirmed for anything other than "y" or "yes",
// including end of input. Without a terminal it reads nothing and returns errNotConfirmed, so that the
// input of a script is never taken for an answer.
func (a *cli) confirm(ctx context.Context, yes bool, format string, args ...any) error {
	if yes {
		return nil
	}
	if !a.isInteractive() {
		fmt.Fprintf(a.stderr, format+"\n", args...)
		return hint(errNotConfirmed, "there is no terminal to ask on: add --yes")
	}
	fmt.Fprintf(a.stderr, format+" [y/N] ", args...)
	line, err := runInterruptible(ctx, func() (string, error) { return bufio.NewReader(a.stdin).ReadString('\n') })
	if errors.Is(err, errInterrupted) {
		fmt.Fprintln(a.stderr)
		return err
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("read the confirmation: %w", err)
	}
	if err != nil {
		fmt.Fprintln(a.stderr) // the user did not end the prompt's line
	}
	switch strings.ToLower(strings.TrimSpace(line)) {
	case "y", "yes":
		return nil
	}
	return errNotConfirmed
}

// runInterruptible calls read and returns its result, or errInterrupted as soon as ctx is done. A
// read from stdin cannot be canceled, so read may continue until the process exits.
func runInterruptible[R any](ctx context.Context, read func() (R, error)) (R, error) {
	type outcome struct {
		res R
		err error
	}
	done := make(chan outcome, 1)
	go func() {
		res, err := read()
		done <- outcome{res, err}
	}()
	select {
	case o := <-done:
		return o.res, o.err
	case <-ctx.Done():
		var none R
		return none, errInterrupted
	}
}
