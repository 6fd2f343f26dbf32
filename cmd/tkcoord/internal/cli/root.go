package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/spelling"
)

// A cli holds the state of one run of the program: its standard streams, arguments and global
// flags.
type cli struct {
	stdin          io.Reader
	stdout, stderr io.Writer
	args           []string // the command line, without the program's name
	opts           options
	// started is true once the command line has been parsed. Errors before that are usage errors.
	started bool

	frontend *frontend // nil unless this process is the supervisor of `tkcoord lock`
}

// run executes one command line and returns the exit code. A failure is reported in one line on
// stderr.
func run(ctx context.Context, args []string, stdin io.Reader, stdout, stderr io.Writer) int {
	a := &cli{stdin: stdin, stdout: stdout, stderr: stderr, args: args, opts: defaultOptions()}
	return a.execute(ctx)
}

// execute runs the command line a.args and returns the exit code.
func (a *cli) execute(ctx context.Context) int {
	root := newRootCommand(a)
	root.SetArgs(append([]string{}, a.args...)) // NB: with nil, cobra would use os.Args.
	cmd, err := root.ExecuteContextC(ctx)
	return a.reportError(cmd, err)
}

// Groups of the top-level commands in the help text.
const (
	groupCluster  = "cluster"
	groupPolicies = "policies"
	groupOther    = "other"
)

// rootHelpTemplate is the output of tkcoord --help, which must fit on one screen. It leaves the
// global flags to the help of each command, and the root's description to the man page.
const rootHelpTemplate = `Usage: tkcoord COMMAND [flags]. For the details, run tkcoord COMMAND --help.
{{- range $group := .Groups}}{{if eq .ID "` + groupOther + `"}}{{.Title}}
{{- range $.Commands}}{{if and (eq .GroupID $group.ID) .IsAvailableCommand}} {{.Name}}{{end}}{{end}}
{{else}}
{{.Title}}
{{range $.Commands}}{{if and (eq .GroupID $group.ID) .IsAvailableCommand}}  {{rpad .Name 9}} {{.Short}}
{{end}}{{end}}{{end}}{{end}}`

// commands returns all top-level commands.
func commands(a *cli) []*cobra.Command {
	return []*cobra.Command{
		newDevCommand(a),
		newServeCommand(a),
		newEdgeCommand(a),
		newInitCommand(a),
		newStatusCommand(a),
		newDoctorCommand(a),
		newTopCommand(a),
		newOperatorCommand(a),
		newRegionCommand(a),
		newSnapshotCommand(a),
		newJournalCommand(a),
		newAuditCommand(a),
		newPolicyCommand(a),
		newKeyCommand(a),
		newCheckCommand(a),
		newDebitCommand(a),
		newReserveCommand(a),
		newRenewCommand(a),
		newSettleCommand(a),
		newLockCommand(a),
		newCertCommand(a),
		newEnvoyGatewayCommand(a),
		newHealthCommand(a),
		newVersionCommand(a),
		newManCommand(),
	}
}

func newRootCommand(a *cli) *cobra.Command {
	root := &cobra.Command{
		Use:   "tkcoord",
		Short: "a replicated coordinator for rate budgets",
		Long: `tkcoord enforces rate limits and concurrency limits across many processes, from
one node or from a cluster that replicates its state with Raft. To begin, run
'tkcoord dev' for a trial, or 'tkcoord serve --standalone' for a durable node.

Commands contact the node at --addr, or the first that responds if there are
several addresses. Each global flag can also be set in the environment, such as
TKCOORD_TLS_DIR for --tls-dir. A flag takes precedence over the environment.

The exit code is 0 for success, 1 for a failure, 2 for an invalid command line,
and 3 for a negative result, such as a denial. The help of each command says
when it exits with 3. The exit code is 4 if policy preview --replay exceeds a
bound. tkcoord lock exits with the code of the command that it runs.`,
		Example: `  tkcoord status
  tkcoord policy apply -f limits.yaml --addr 192.0.2.1,192.0.2.2,192.0.2.3
  tkcoord check api user-17`,
		Version:       buildVersion(),
		SilenceErrors: true,
		SilenceUsage:  true,
		Args:          unknownCommand,
		RunE:          showHelp,
		PersistentPreRunE: func(cmd *cobra.Command, _ []string) error {
			a.started = true
			return refuseRepeatedFlags(cmd, a.args)
		},
	}
	root.SetIn(a.stdin)
	root.SetOut(a.stdout)
	root.SetErr(a.stderr)
	root.SetVersionTemplate("tkcoord {{.Version}}\n")
	fit := strings.NewReplacer(".FlagUsages", ".FlagUsagesWrapped 80", "for more information about", "for help on",
		"Global Flags:", "Global Flags (or variables, such as TKCOORD_TLS_DIR for --tls-dir):")
	root.SetHelpTemplate("{{if .HasParent}}" + root.HelpTemplate() + "{{else}}" + rootHelpTemplate + "{{end}}")
	root.SetUsageTemplate(fit.Replace(root.UsageTemplate()))
	root.SetFlagErrorFunc(explainFlagError)
	root.AddGroup(
		&cobra.Group{ID: groupPolicies, Title: "Set limits and try them:"},
		&cobra.Group{ID: groupCluster, Title: "Run a cluster:"},
		&cobra.Group{ID: groupOther, Title: "Other commands:"},
	)
	root.SetCompletionCommandGroupID(groupOther)
	a.opts.register(root)
	root.AddCommand(commands(a)...)
	return root
}

// newGroupCommand returns a command that only groups subcommands.
func newGroupCommand(use, short string, subs ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: use, Short: short, Args: unknownCommand, RunE: showHelp}
	cmd.AddCommand(subs...)
	return cmd
}

func showHelp(cmd *cobra.Command, _ []string) error { return cmd.Help() }

// unknownCommand rejects the arguments of a command that takes only subcommands, and suggests
// similar names.
func unknownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	for _, group := range cmd.Commands() {
		if sub, _, err := group.Find(args[:1]); err == nil && sub != group && group.Name() == "operator" {
			return usagef("unknown command %q: did you mean %s %s?", args[0], group.Name(), sub.Name())
		}
	}
	cmd.SuggestionsMinimumDistance = 2
	if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
		return usagef("unknown command %q: did you mean %s?", args[0], strings.Join(near, " or "))
	}
	return usagef("unknown command %q", args[0])
}

// refuseRepeatedFlags returns a usage error if args give different values to a flag of cmd that takes a single value. pflag would
// keep the last value and silently drop the others. The error does not show the values, which may be secrets.
func refuseRepeatedFlags(cmd *cobra.Command, args []string) error {
	if cmd.DisableFlagParsing {
		return nil
	}
	_, args, err := cmd.Root().Find(args)
	if err != nil {
		return usageError{err}
	}
	given := map[string]string{}
	// ParseAll only calls the function. It does not set the flags a second time.
	return cmd.Flags().ParseAll(args, func(flag *pflag.Flag, value string) error {
		_, isList := flag.Value.(pflag.SliceValue)
		if earlier, repeated := given[flag.Name]; repeated && !isList && earlier != value {
			return usagef("--%s is given more than once with different values, but it takes only one", flag.Name)
		}
		given[flag.Name] = value
		return nil
	})
}

// explainFlagError turns an error from parsing flags into a usage error. For an unknown flag it
// suggests a similar one.
func explainFlagError(cmd *cobra.Command, err error) error {
	if bad, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		if r, ok := bad.GetFlag().Value.(rejectedFlag); ok {
			// NB: the value is left out, because it may be a secret.
			return usagef("--%s: %w", bad.GetFlag().Name, r.why)
		}
	}
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok {
		return usageError{err}
	}
	if args := cmd.Flags().Args(); cmd.HasSubCommands() && len(args) > 0 { // The flag may belong to the command that was meant.
		return unknownCommand(cmd, args)
	}
	var names []string
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !f.Hidden {
			names = append(names, f.Name)
		}
	})
	if near := spelling.Nearest(unknown.GetSpecifiedName(), names); near != "" {
		return usagef("%w: did you mean --%s?", err, near)
	}
	return usageError{err}
}

// wantArgs returns a validator for the number of positional arguments. A negative maxArgs means no
// upper bound. names describes the arguments in error messages.
func wantArgs(minArgs, maxArgs int, names string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		switch n := len(args); {
		case n >= minArgs && (maxArgs < 0 || n <= maxArgs):
			return nil
		case maxArgs == 0:
			return usagef("got %q, want no arguments", strings.Join(args, " "))
		case n == 0:
			return usagef("want %s, got no arguments", names)
		default:
			return usagef("want %s, got %q", names, strings.Join(args, " "))
		}
	}
}

// buildVersion returns the version of the module that this program was built from.
func buildVersion() string {
	info, ok := debug.ReadBuildInfo()
	if !ok || info.Main.Version == "" {
		return "unknown"
	}
	return info.Main.Version
}

// reportError prints err, if there is a message to print, and returns the exit code for it.
func (a *cli) reportError(cmd *cobra.Command, err error) int {
	switch {
	case err == nil:
		return exitDone
	case errors.Is(err, errNo):
		return exitNo
	}
	exit, coded := errors.AsType[exitError](err)
	if coded && exit.error == nil {
		return exit.code
	}
	_, isUsage := errors.AsType[usageError](err)
	isUsage = isUsage || !a.started
	text := oneLine(err.Error())
	if isUsage {
		text += " (see " + cmd.CommandPath() + " --help)"
	}
	where := cmd.Root().Name()
	if path, ok := strings.CutPrefix(cmd.CommandPath(), where+" "); ok {
		where += ": " + path
	}
	fmt.Fprintf(a.stderr, "%s: %s\n", where, text)
	if isUsage {
		return exitUsage
	}
	if coded {
		return exit.code
	}
	return exitFailed
}
