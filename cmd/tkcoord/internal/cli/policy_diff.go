package cli

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/policy"
)

func newPolicyDiffCommand(a *cli) *cobra.Command {
	var names, files []string
	cmd := &cobra.Command{
		Use:   "diff {VERSION [VERSION] | -f FILE}",
		Short: "Compare two policy versions, or the cluster with files",
		Long: `Show how the policies of the second version differ from those of the first. With
one version, compare it with the current policies.

With -f, show how the files differ from the current policies. The files are
taken as the whole truth, as by 'policy apply --prune'. In a region, the root's
policies need not be in them.

The exit code is 0 if there is no difference and 3 if there is one. Errors have
the codes 1 and 2.`,
		Example: `  tkcoord policy diff 7
  tkcoord policy diff 7 8 --policy api
  tkcoord policy diff -f policies.d`,
		Args:              wantArgs(0, 2, "one or two versions"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			if (len(args) == 0) == (len(files) == 0) {
				return usagef("want either one or two versions, or -f FILE; tkcoord policy history lists the versions")
			}
			versions, err := parseVersions(args)
			if err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			var d *diffReport
			if len(files) > 0 {
				d, err = a.diffFiles(cmd.Context(), c, files, names)
			} else {
				d, err = diffVersions(cmd.Context(), c, versions, names)
			}
			if err != nil {
				return err
			}
			return a.showDiff(d)
		},
	}
	cmd.Flags().StringArrayVarP(&files, "file", "f", nil, "policy `file` or directory, - for stdin; may be repeated")
	_ = cmd.MarkFlagFilename("file", "yaml", "yml", "json")
	a.registerPolicyFilter(cmd, &names)
	return cmd
}

// registerPolicyFilter defines the flag whose values are passed to selectPolicies.
func (a *cli) registerPolicyFilter(cmd *cobra.Command, names *[]string) {
	cmd.Flags().StringArrayVar(names, "policy", nil, "only the policy with this `name`; may be repeated")
	_ = cmd.RegisterFlagCompletionFunc("policy", a.completePolicies(0))
}

func parseVersions(args []string) ([]uint64, error) {
	versions := make([]uint64, len(args))
	for i, arg := range args {
		v, err := strconv.ParseUint(arg, 10, 64)
		if err != nil {
			return nil, usagef("got %q, want a version number as tkcoord policy history lists it; name a policy with --policy", arg)
		}
		versions[i] = v
	}
	return versions, nil
}

// selectPolicies returns a function that reports whether a name is one of names, or is that of a policy
// that was generated for an Envoy domain among them. Without names, it selects every policy. It fails
// if one of the names is in neither list.
func selectPolicies(names []string, before, after []policy.Policy) (selected func(name string) bool, err error) {
	found := map[string]bool{}
	for _, p := range slices.Concat(before, after) {
		if !slices.Contains(names, p.Name) {
			continue
		}
		found[p.Name] = true
		for _, r := range p.Rules {
			if r.HasGeneratedPolicy(p.Name) {
				found[r.Policy] = true
			}
		}
	}
	if i := slices.IndexFunc(names, func(name string) bool { return !found[name] }); i >= 0 {
		return nil, fmt.Errorf("--policy: no policy is named %q on either side of the comparison", names[i])
	}
	return func(name string) bool { return len(names) == 0 || found[name] }, nil
}

// A diffReport is the JSON output of tkcoord policy diff.
type diffReport struct {
	From uint64 `json:"from"`
	// To is null if the policies were compared with files.
	To *uint64 `json:"to"`
	// Changes turn the first set of policies into the second. Equal policies are left out.
	Changes []policy.Change `json:"changes"`
}

// diffVersions compares two versions, or one version with the current policies.
func diffVersions(ctx context.Context, c *client, versions []uint64, names []string) (*diffReport, error) {
	from, err := fetchVersion(ctx, c, &versions[0])
	if err != nil {
		return nil, err
	}
	var second *uint64
	if len(versions) > 1 {
		second = &versions[1]
	}
	to, err := fetchVersion(ctx, c, second)
	if err != nil {
		return nil, err
	}
	selected, err := selectPolicies(names, from.all, to.all)
	if err != nil {
		return nil, err
	}
	return newDiffReport(from.Version, &to.Version, policy.Compare(from.all, to.all), selected), nil
}

// diffFiles compares the current policies with those in files.
func (a *cli) diffFiles(ctx context.Context, c *client, files, names []string) (*diffReport, error) {
	wanted, err := a.readPolicies(ctx, files, false)
	if err != nil {
		return nil, err
	}
	current, err := fetchVersion(ctx, c, nil)
	if err != nil {
		return nil, err
	}
	selected, err := selectPolicies(names, current.all, wanted)
	if err != nil {
		return nil, err
	}
	inherited := current.inherited()
	changes := slices.DeleteFunc(policy.Preview(current.all, wanted, true), func(c policy.Change) bool {
		return c.Kind == policy.Delete && inherited[c.Name]
	})
	return newDiffReport(current.Version, nil, changes, selected), nil
}

func newDiffReport(from uint64, to *uint64, changes []policy.Change, selected func(string) bool) *diffReport {
	d := &diffReport{From: from, To: to, Changes: []policy.Change{}}
	for _, c := range changes {
		if c.Kind != policy.Unchanged && selected(c.Name) {
			c.Notes = nil
			d.Changes = append(d.Changes, c)
		}
	}
	return d
}

// showDiff writes d to stdout, and returns errNo if it has changes.
func (a *cli) showDiff(d *diffReport) (err error) {
	if a.opts.output == formatJSON {
		err = writeJSON(a.stdout, d)
	} else {
		err = a.print("%s", d.text())
	}
	if err == nil && len(d.Changes) > 0 {
		return errNo
	}
	return err
}

func (d *diffReport) text() string {
	var b strings.Builder
	count := map[policy.ChangeKind]int{}
	for _, c := range d.Changes {
		b.WriteString(changeText("", c))
		count[c.Kind]++
	}
	to, summary := "the files", "no difference"
	if d.To != nil {
		to = fmt.Sprint("version ", *d.To)
	}
	if len(d.Changes) > 0 {
		summary = fmt.Sprintf("%d added, %d updated, %d deleted", count[policy.Add], count[policy.Update], count[policy.Delete])
	}
	return b.String() + wrapText("", fmt.Sprintf("from version %d to %s: %s", d.From, to, summary))
}
