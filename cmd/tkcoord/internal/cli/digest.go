package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

func newDigestCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "digest",
		Short: "Compare the state of all replicas at one index",
		Long: `Compare the state of all replicas at one index. The command fails if they
differ. A replica that differs from the majority then stops serving, with an
alarm.`,
		Example:           "  tkcoord operator digest",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := scanCluster(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.DigestResponse, error) {
					return tkcoordv1.NewAdminClient(conn).Digest(ctx, &tkcoordv1.DigestRequest{})
				})
			if err != nil {
				return err
			}
			if err := a.showDigest(res); err != nil {
				return err
			}
			if !slices.ContainsFunc(res.Nodes, func(n *tkcoordv1.NodeDigest) bool { return n.Digest != "" }) {
				return hint(errors.New("no node has reported a digest, so nothing was compared"), "try again when the nodes are less busy")
			}
			if !res.Equal {
				return hint(fmt.Errorf("the replicas differ at index %d", res.Index), "tkcoord status shows the alarm")
			}
			return nil
		},
	}
}

// A digestReport is the JSON output of tkcoord operator digest.
type digestReport struct {
	Index uint64       `json:"index"`
	Equal bool         `json:"equal"`
	Nodes []nodeDigest `json:"nodes"`
}

type nodeDigest struct {
	NodeID string `json:"node_id"`
	Digest string `json:"digest"` // empty if the node reported none
	Error  string `json:"error"`
}

func (a *cli) showDigest(res *tkcoordv1.DigestResponse) error {
	r := digestReport{Index: res.Index, Equal: res.Equal, Nodes: []nodeDigest{}}
	var t table
	t.row("NODE", "INDEX", "DIGEST")
	for _, n := range res.Nodes {
		r.Nodes = append(r.Nodes, nodeDigest{n.NodeId, n.Digest, n.Error})
		t.row(n.NodeId, res.Index, cmp.Or(n.Digest, "none: "+cmp.Or(n.Error, "no answer")))
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	return t.write(a.stdout)
}
