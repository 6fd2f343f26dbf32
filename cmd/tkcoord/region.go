package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
	"google.golang.org/grpc"
)

func newRegionCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("region", "Add or remove a region, or leave a parent", newRegionAddCommand(a), newRegionRemoveCommand(a), newRegionLeaveCommand(a))
	cmd.Example = `  tkcoord region remove eu
  tkcoord region add eu`
	cmd.GroupID = groupCluster
	return cmd
}

func newRegionAddCommand(a *cli) *cobra.Command {
	var ca string
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Accept a region that was removed, or has an authority of its own",
		Long: `Accept a region that was removed, or has an authority of its own. Run it at the
parent. Other regions need no command: the parent adds them when they first ask.`,
		Example: `  tkcoord region add eu
  tkcoord region add eu --ca eu-ca.pem`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &tkcoordv1.RegionsChangeRequest{Change: "add", Region: args[0]}
			if ca != "" {
				text, err := os.ReadFile(ca)
				if err != nil || len(text) == 0 {
					return usagef("--ca: %v", cmp.Or(err, errors.New("the file is empty")))
				}
				req.Authority = string(text)
			}
			return a.changeRegion(cmd, req, true, "", "region "+args[0]+" may ask")
		},
	}
	cmd.Flags().StringVar(&ca, "ca", "", "`file` with certificates of authorities to trust for this region's nodes, and for nobody else")
	return cmd
}

func newRegionRemoveCommand(a *cli) *cobra.Command {
	var yes, destroyed bool
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Grant a region nothing more",
		Long: `Grant a region nothing more, until 'tkcoord region add'. Run it at the parent.

What the region holds stays counted until the windows end. Its reserves are held
back until it has heard of this.

With --destroyed you say that none of its nodes will ever run again. Then the
parent forgets the region, and its reserves and its name are free. If it is only
cut off, it goes on spending them, and the limit is exceeded.`,
		Example: `  tkcoord region remove eu
  tkcoord region remove eu --destroyed`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if destroyed {
				return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "destroy", Region: name}, yes, "Will no node of region "+name+" ever run again?", "region "+name+" is forgotten")
			}
			return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "remove", Region: name}, yes, "Region "+name+" will deny all requests under the root's policies. Go on?", "region "+name+" is removed")
		},
	}
	cmd.Flags().BoolVar(&destroyed, "destroyed", false, "none of its nodes will ever run again")
	registerYes(cmd, &yes)
	return cmd
}

func newRegionLeaveCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "leave",
		Short: "Make a region forget its parent and the root's policies",
		Long: `Make a region forget its parent and the root's policies. Run it in the region.

A region believes only the cluster that answered it first. After this command it
joins the one that --parent names now. Without --parent it is a root.`,
		Example: `  tkcoord region leave --addr eu-1:7700`,
		Args:    wantArgs(0, 0, ""),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "leave"}, yes, "It will lose all policies of the root. Go on?", "the parent is forgotten")
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

// changeRegion makes a change after the question was answered, which names the cluster.
func (a *cli) changeRegion(cmd *cobra.Command, req *tkcoordv1.RegionsChangeRequest, yes bool, question, done string) error {
	c, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer c.Close()
	now, err := getRegions(cmd.Context(), c, &tkcoordv1.RegionsGetRequest{})
	if err != nil {
		return err
	}
	if !yes {
		if err := a.confirm(cmd.Context(), "This is cluster %s.\n%s", now.Cluster, question); err != nil {
			return hint(err, "--yes goes on without the question")
		}
	}
	_, err = do(cmd.Context(), c, changes, func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RegionsChangeResponse, error) {
		return tkcoordv1.NewRegionsClient(conn).Change(ctx, req)
	})
	switch {
	case errors.Is(err, errUnknownOutcome):
		return hint(err, "tkcoord regions shows whether it was done")
	case err != nil:
		return err
	case a.opts.output == asJSON:
		return writeJSON(a.stdout, map[string]string{"cluster": now.Cluster, "change": req.Change, "region": req.Region})
	}
	return a.print("cluster %s: %s\n", now.Cluster, done)
}

// slowTrips: each window begins with one round trip without credits, so it should have so many.
const slowTrips = 20

// noteRegions adds to a plan what its changes mean for the regions of a root. It adds nothing if
// the cluster does not say.
func (p *plan) noteRegions(ctx context.Context, c *client) {
	var regions []*tkcoordv1.RegionStatus
	asked := false
	for i := range p.Changes {
		change := &p.Changes[i]
		q := &change.New
		if change.Kind != policy.Add && change.Kind != policy.Update || !q.FromEscrow(policy.Check) && !q.FromEscrow(policy.Debit) {
			continue
		}
		if !asked {
			if res, err := getRegions(ctx, c, &tkcoordv1.RegionsGetRequest{}); err == nil && res.Parent == nil {
				regions = slices.DeleteFunc(res.Regions, (*tkcoordv1.RegionStatus).GetRemoved)
			}
			asked = true
		}
		if len(regions) == 0 {
			return
		}
		far := slices.MaxFunc(regions, func(a, b *tkcoordv1.RegionStatus) int { return cmp.Compare(a.RoundTripMs, b.RoundTripMs) })
		if length := int64(q.Cadence.Period); length > 0 && length < slowTrips*far.RoundTripMs {
			change.Notes = append(change.Notes, fmt.Sprintf("warning: region %s has no credits for %s of each window of %s: take windows of %s or more", far.Name, span(far.RoundTripMs), span(length), span(slowTrips*far.RoundTripMs)))
		}
		if int(q.Reserve)*len(regions) > int(policy.Whole) {
			change.Notes = append(change.Notes, fmt.Sprintf("warning: the reserves of %d regions are more than the limit: those that ask last get less", len(regions)))
		}
	}
}

// spareInherited takes the policies of the root out of the plan for a region's file. It fails if the
// file would change one.
func (p *plan) spareInherited() error {
	for _, c := range p.Changes {
		if p.inherited[c.Name] && c.Kind == policy.Update {
			return hint(fmt.Errorf("policy %q belongs to the root, and this cluster is a region", c.Name), "apply the file at the root; tkcoord regions shows the parent")
		}
	}
	p.Changes = slices.DeleteFunc(p.Changes, func(c policy.Change) bool { return p.inherited[c.Name] })
	return nil
}
