package cli

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

// A clusterVersionReport is the JSON output of tkcoord operator raise-version --dry-run.
type clusterVersionReport struct {
	ClusterVersion uint32 `json:"cluster_version"`
	// MaxClusterVersion is the highest version that all voters support, or 0 if a voter is unreachable.
	MaxClusterVersion uint32        `json:"max_cluster_version"`
	Voters            []voterFormat `json:"voters"`
}

type voterFormat struct {
	NodeID       string `json:"node_id"`
	NewestFormat uint32 `json:"newest_format"` // the newest log format that the voter can read
	Error        string `json:"error"`
}

// showClusterVersion prints the cluster version and the newest log format of each voter.
func (a *cli) showClusterVersion(ctx context.Context, c *client) error {
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetClusterVersionResponse, error) {
			return tkcoordv1.NewAdminClient(conn).GetClusterVersion(ctx, &tkcoordv1.GetClusterVersionRequest{})
		})
	if err != nil {
		return err
	}
	r := clusterVersionReport{ClusterVersion: res.ClusterVersion, MaxClusterVersion: res.MaxClusterVersion, Voters: []voterFormat{}}
	var t table
	t.row("VOTER", "READS UP TO")
	for _, v := range res.Voters {
		r.Voters = append(r.Voters, voterFormat{v.NodeId, v.NewestFormat, v.Error})
		t.row(v.NodeId, cmp.Or(v.Error, fmt.Sprint(v.NewestFormat)))
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	if err := a.print("cluster version %d: %s\n", res.ClusterVersion, raiseAdvice(res)); err != nil {
		return err
	}
	return t.write(a.stdout)
}

// raiseAdvice returns a phrase that says whether the cluster version can be raised.
func raiseAdvice(res *tkcoordv1.GetClusterVersionResponse) string {
	switch {
	case res.MaxClusterVersion == 0:
		return "it cannot be raised while a voter is unreachable"
	case res.MaxClusterVersion > res.ClusterVersion:
		return fmt.Sprintf("to raise it to %d, run: tkcoord operator raise-version", res.MaxClusterVersion)
	}
	return "the newest that all voters support"
}

func newRaiseVersionCommand(a *cli) *cobra.Command {
	var to uint32
	var yes, dryRun bool
	cmd := &cobra.Command{
		Use:   "raise-version",
		Short: "Raise the cluster version after every voter is upgraded",
		Long: `Raise the cluster version to the newest log format that every voter can read, or
to the version given with --to. This cannot be undone. Afterwards, nodes that
cannot read that format can no longer be members of the cluster. The command
asks for confirmation unless --yes is given.

The cluster version is the newest log format that the cluster may write. New
features that change the log format work only after it is raised. Until then,
nodes can be rolled back to the previous release.`,
		Example: `  tkcoord operator raise-version --dry-run
  tkcoord operator raise-version
  tkcoord operator raise-version --to 3 --yes`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if dryRun {
				return a.showClusterVersion(cmd.Context(), c)
			}
			if err := a.confirm(cmd.Context(), yes, "Raise the cluster version? This cannot be undone."); err != nil {
				return err
			}
			res, err := callCluster(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RaiseClusterVersionResponse, error) {
					return tkcoordv1.NewAdminClient(conn).RaiseClusterVersion(ctx, &tkcoordv1.RaiseClusterVersionRequest{To: to})
				})
			if err != nil {
				return err
			}
			if a.opts.output == formatJSON {
				return writeJSON(a.stdout, struct {
					ClusterVersion uint32 `json:"cluster_version"`
				}{res.ClusterVersion})
			}
			return a.print("cluster version %d\n", res.ClusterVersion)
		},
	}
	cmd.Flags().Uint32Var(&to, "to", 0, "cluster `version` to raise to; 0 means the newest that every voter supports")
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "show the newest log format that each voter can read, and change nothing")
	cmd.MarkFlagsMutuallyExclusive("dry-run", "to")
	registerYes(cmd, &yes)
	return cmd
}
