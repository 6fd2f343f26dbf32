package cli

import (
	"cmp"
	"runtime/debug"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/fsm"
)

func newVersionCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		GroupID: groupOther,
		Short:   "Show the version of this program and its log formats",
		Long: `Show the version of this program, the commit that it was built from, and the log
formats that it can read. The cluster version, which 'tkcoord status' shows,
must be one of these formats.`,
		Example:           "  tkcoord version -o json",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE:              func(*cobra.Command, []string) error { return a.showVersion() },
	}
}

// A versionReport is the JSON output of tkcoord version.
type versionReport struct {
	Version      string `json:"version"`
	Commit       string `json:"commit"` // empty if the build has no VCS information
	OldestFormat uint32 `json:"oldest_log_format"`
	NewestFormat uint32 `json:"newest_log_format"`
}

func (a *cli) showVersion() error {
	r := versionReport{buildVersion(), buildCommit(), uint32(fsm.OldestFormat), uint32(fsm.NewestFormat)}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	return a.print("tkcoord %s\ncommit %s\nlog formats %s, up to cluster version %d\n",
		r.Version, cmp.Or(r.Commit, "unknown"), fsm.Formats(), r.NewestFormat)
}

// buildCommit returns the commit that this program was built from, with a suffix if the working
// tree was modified. It returns "" if the build has no VCS information.
func buildCommit() string {
	info, _ := debug.ReadBuildInfo()
	if info == nil {
		return ""
	}
	var commit, dirty string
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			commit = s.Value
		case s.Key == "vcs.modified" && s.Value == "true":
			dirty = " with changes"
		}
	}
	if commit == "" {
		return ""
	}
	return commit + dirty
}
