package cli

import (
	"io"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server/journal"
)

func registerJournal(f *pflag.FlagSet, path *string) {
	f.StringVar(path, "journal", "", "`file` that gets a JSON line for each change of a balance, or of a count under journal: true; "+
		"- is the standard output; see docs/operators/journal.md")
}

// configureJournal returns the journal for a value of --journal, and the writer for the command's other output. That is stderr if the
// journal takes stdout, so that a reader finds only JSON there.
func configureJournal(path string, stdout, stderr io.Writer) (_ journal.Config, other io.Writer) {
	if path == "-" {
		return journal.Config{Stream: stdout}, stderr
	}
	return journal.Config{Path: path}, stdout
}
