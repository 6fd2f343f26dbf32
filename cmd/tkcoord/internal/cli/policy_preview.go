package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// previewFlags are the flags that tkcoord policy preview and tkcoord policy apply share.
type previewFlags struct {
	files                []string
	prune, strict, local bool
}

func (f *previewFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringArrayVarP(&f.files, "file", "f", nil, "policy `file` or directory, - for stdin; may be repeated")
	cmd.Flags().BoolVar(&f.prune, "prune", false, "delete the policies that are in none of the files")
	cmd.Flags().BoolVar(&f.local, "local", false, "in a region: confirm that the policies count only the requests of this region")
	registerStrict(cmd.Flags(), "strict", &f.strict)
	_ = cmd.MarkFlagFilename("file", "yaml", "yml", "json")
}

// registerStrict defines the flag that turns warnings about a policy file into errors.
func registerStrict(f *pflag.FlagSet, name string, strict *bool) {
	f.BoolVar(strict, name, false, "in files of ThrottleKit too, reject keys that are unknown or have no effect")
}

func newPolicyPreviewCommand(a *cli) *cobra.Command {
	var flags previewFlags
	var replay replayFlags
	var detailed bool
	cmd := &cobra.Command{
		Use:        "preview -f FILE",
		Short:      "Show what applying a policy file would change",
		SuggestFor: []string{"plan", "diff", "validate"}, // Terraform and kubectl use these names.
		Long: `Show what applying a policy file would change, and change nothing.

` + severalFilesHelp + `

` + localHelp + `

A key that is unknown or has no effect is an error. In a file of ThrottleKit, it
causes only a warning, unless --strict is given.

With --detailed-exitcode, the exit code is 3 if the preview has changes and 0 if
it has none. Without that flag, it is 0 in both cases.

` + replayHelp,
		Example: `  tkcoord policy preview -f limits.yaml
  tkcoord policy preview -f limits.yaml -f policies.d
  tkcoord policy preview -f limits.yaml --prune --detailed-exitcode
  tkcoord policy preview -f limits.yaml --replay access.log --replay-policy api
  tkcoord policy preview -f new.yaml --against old.yaml \
    --replay decisions.jsonl --max-newly-denied 0.5%`,
		Args:              refuseFileArgs,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(replay.given()) > 0 {
				p, err := a.previewWithReplay(cmd, flags, &replay)
				if err == nil && detailed && p.hasChanges() {
					return errNo
				}
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			p, err := a.preview(cmd.Context(), c, flags)
			if err != nil {
				return err
			}
			if err := a.showPreview(p); err != nil {
				return err
			}
			if detailed && p.hasChanges() {
				return errNo
			}
			return nil
		},
	}
	flags.register(cmd)
	replay.register(cmd)
	cmd.Flags().BoolVar(&detailed, "detailed-exitcode", false, "exit with 3 if something would change")
	return cmd
}

// refuseFileArgs rejects positional arguments and points to -f, because users often pass the file
// as an argument.
func refuseFileArgs(_ *cobra.Command, args []string) error {
	if len(args) > 0 {
		return usagef("got %q, want the file as -f %s", strings.Join(args, " "), strings.Join(args, " -f "))
	}
	return nil
}

// A preview is a set of changes to one version of the cluster's policies.
type preview struct {
	Version uint64 // the policy version that the changes apply to
	// Changes also has an element for each policy that is unchanged.
	Changes []policy.Change
	Applied bool
	// NewVersion is the policy version after the preview was applied, or 0 if it was not applied.
	NewVersion uint64
	jsonv1.PreviewEffects
	previewDetails

	against  []string                           // the files that stand for the cluster, if there are any
	inRegion bool                               // the cluster is a region, or is about to join a parent
	current  map[string]*tkcoordv1.PolicyStatus // the policies in force, by name

	forgetUsage policy.Consent // the value of --forget-usage
	message     string         // the value of --message
}

// previewDetails are the parts of a preview that only the command line has.
type previewDetails struct {
	// Local declares that the added and updated policies count only the requests of this cluster.
	Local bool `json:"local,omitempty"`
	// RollbackTo is the version that the preview restores, or nil if the preview is not a rollback.
	RollbackTo *uint64 `json:"rollback_to,omitempty"`
	// Replay is set only with --replay.
	Replay *replayResult `json:"replay,omitempty"`
}

// A previewReport is the JSON output of the commands that preview or change policies.
type previewReport struct {
	jsonv1.PolicyPreview
	previewDetails
}

func (p *preview) report() previewReport {
	r := previewReport{jsonv1.NewPolicyPreview(p.Version, p.Changes), p.previewDetails}
	r.PreviewEffects = p.PreviewEffects
	if p.Applied {
		r.Applied, r.Version = true, p.NewVersion
	}
	return r
}

// preview reads the policy files and compares them with the cluster.
func (a *cli) preview(ctx context.Context, c *client, flags previewFlags) (*preview, error) {
	if len(flags.files) == 0 {
		return nil, usagef("--file is missing: name a policy file, a directory, or - for stdin")
	}
	wanted, err := a.readPolicies(ctx, flags.files, flags.strict)
	if err != nil {
		return nil, err
	}
	if flags.prune && len(wanted) == 0 {
		return nil, hint(errors.New("the files define no policy, so --prune would delete them all"),
			"if that is meant, use tkcoord policy delete")
	}
	p, err := newPreview(ctx, c, func(current []policy.Policy) []policy.Change {
		return policy.Preview(current, wanted, flags.prune)
	})
	if err != nil {
		return nil, err
	}
	p.Local = flags.local
	return p, p.checkRegions(ctx, c, wanted)
}

// newPreview fetches the cluster's current policies, and returns a preview with the changes that the
// given function computes from them.
func newPreview(ctx context.Context, c *client, changes func(current []policy.Policy) []policy.Change) (*preview, error) {
	current, err := fetchVersion(ctx, c, nil)
	if err != nil {
		return nil, err
	}
	return current.newPreview(ctx, c, changes(current.all))
}

// newPreview returns a preview that makes the changes to s, the cluster's current policies. Every preview is made here.
func (s policySet) newPreview(ctx context.Context, c *client, changes []policy.Change) (*preview, error) {
	p := &preview{Version: s.Version, Changes: append([]policy.Change{}, changes...)}
	p.inRegion, p.current = s.InRegion, make(map[string]*tkcoordv1.PolicyStatus, len(s.Policies))
	for _, status := range s.Policies {
		p.current[status.Policy.GetName()] = status
	}
	return p, p.addUsageEffects(ctx, c)
}

// hasChanges reports whether applying the preview would change anything.
func (p *preview) hasChanges() bool {
	return slices.ContainsFunc(p.Changes, func(c policy.Change) bool { return c.Kind != policy.Unchanged })
}

// showPreview writes a preview to stdout in the selected output format.
func (a *cli) showPreview(p *preview) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, p.report())
	}
	return p.write(a.stdout)
}

// write prints the preview as text. Unchanged policies are only counted, not listed.
func (p *preview) write(w io.Writer) error {
	kept := 0
	var err error
	for _, c := range p.Changes {
		switch {
		case c.Kind == policy.Add && c.New.IsOverride() && c.New.Limit == math.MaxUint32:
			// Each Envoy domain has six such policies, so they get one line each.
			_, err = io.WriteString(w, wrapText("", fmt.Sprintf("+ add %q, for requests that bring their own limit", c.Name)))
		case c.Kind != policy.Unchanged:
			_, err = io.WriteString(w, changeText("", c))
		case len(c.Notes) > 0: // the policy is in none of the files
			kept++
		}
		if err != nil {
			return fmt.Errorf("write the preview: %w", err)
		}
	}
	text := policy.Summary(p.Changes)
	if p.Local {
		text += ", local to this cluster"
	}
	if kept > 0 {
		text += fmt.Sprintf(", %d of them not in the file (--prune deletes them)", kept)
	}
	base := fmt.Sprintf("at version %d", p.Version)
	if len(p.against) > 0 {
		base = "in " + strings.Join(p.against, ", ")
	}
	_, err = io.WriteString(w, wrapText("", fmt.Sprintf("policies %s: %s", base, text))+p.forgetWarning()+expectedHoldsText(p.Holds))
	if err != nil {
		return fmt.Errorf("write the preview: %w", err)
	}
	return nil
}

// changeText describes the change of one policy in lines of at most 80 columns.
func changeText(indent string, c policy.Change) string {
	var b strings.Builder
	for line := range strings.SplitSeq(strings.TrimSpace(c.String()), "\n") {
		text := strings.TrimLeft(line, " ")
		b.WriteString(wrapText(indent+line[:len(line)-len(text)], text))
	}
	return b.String()
}
