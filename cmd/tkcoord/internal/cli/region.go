package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/policyset"
	"google.golang.org/grpc"
)

func newRegionCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("region", "Show, add, drain, replace or remove regions",
		newRegionStatusCommand(a), newRegionAddCommand(a), newRegionDrainCommand(a), newRegionRemoveCommand(a),
		newRegionReplaceCommand(a), newRegionClearAlarmCommand(a), newRegionLeaveCommand(a))
	cmd.Example = `  tkcoord region status
  tkcoord region add eu
  tkcoord region drain eu --wait 10m
  tkcoord region remove eu`
	cmd.GroupID = groupCluster
	return cmd
}

func newRegionAddCommand(a *cli) *cobra.Command {
	var ca string
	var policies []string
	var allowsKeyChanges bool
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Let a cluster join as a region",
		Long: `Allow the cluster with this name to join as a region. Run the command at the
parent, before or after that cluster is started with --parent. Until it is
added, the cluster gets nothing from the parent, and 'tkcoord region status' at
the parent lists it as waiting. Once added, it joins within about a second.

A region may do what the role edge may, and be the home of keys. With --policy,
it gets only those policies. With --allow-key-changes, it may also change their
keys as the role support may, and decides itself who of its callers is staff.

To change these permissions, run the command again. Those for which you give no
flag stay as they are, also for the replacement of a destroyed region. A region
that loses a policy starts a new session: its unreported credits become assumed.

The command also readmits a region that was removed, or that was declared
destroyed and has since returned.`,
		Example: `  tkcoord region add eu
  tkcoord region add eu --ca eu-ca.pem --policy 'orders,login-*'
  tkcoord region add eu --policy '*' --allow-key-changes`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &tkcoordv1.RegionsChangeRequest{Change: "add", Region: args[0], Policies: policies}
			if err := parsePolicyFlag(cmd, policies); err != nil {
				return err
			}
			if cmd.Flags().Changed("allow-key-changes") {
				req.MayChangeKeys = &allowsKeyChanges
			}
			if ca != "" {
				text, err := os.ReadFile(ca)
				if err != nil || len(text) == 0 {
					return usagef("--ca: %v", cmp.Or(err, errors.New("the file is empty")))
				}
				req.Authority = string(text)
			}
			return a.changeRegion(cmd, req, "region "+args[0]+" is added", a.warnBeforeAdd(args[0], policies))
		},
	}
	cmd.Flags().StringVar(&ca, "ca", "", "`file` with certificates of authorities to trust for this region's nodes, and for nobody else")
	cmd.Flags().StringSliceVar(&policies, "policy", nil,
		"`names` of the policies that the region may use, where a trailing * matches any suffix; a new region may use all")
	cmd.Flags().BoolVar(&allowsKeyChanges, "allow-key-changes", false,
		"let the region's staff change, reset and refund the keys of its policies; --allow-key-changes=false ends that")
	return cmd
}

// A regionPreflight runs before a change of the regions is sent, with the current state of the cluster.
// It warns or asks the operator, and cancels the change by returning an error.
type regionPreflight func(ctx context.Context, c *client, now *tkcoordv1.RegionsGetResponse) error

// warnBeforeAdd warns if adding this name will not have the effect that the operator probably expects.
func (a *cli) warnBeforeAdd(name string, policies []string) regionPreflight {
	return func(ctx context.Context, c *client, now *tkcoordv1.RegionsGetResponse) error {
		warn := func(format string, args ...any) {
			fmt.Fprint(a.stderr, wrapText("", "warning: "+fmt.Sprintf(format, args...)))
		}
		unmatched, err := findUnmatchedNames(ctx, c, policies)
		if err != nil {
			return err
		}
		for _, pattern := range unmatched {
			warn("--policy %q matches no present policy", pattern)
		}
		if r := findRegion(now.Regions, name); r.GetClusterId() != "" {
			if len(r.Claims) > 0 {
				warn("this does not accept the restored copy of region %s; tkcoord region replace does", name)
			}
			return nil
		}
		if local := findRegion(now.Applicants, name).GetLocalPolicies().GetPolicies(); len(local) > 0 {
			warn("cluster %s has policies of its own, such as %q. They count only its own requests. A policy of the root replaces "+
				"one with the same name, and does not count what was admitted under it in the current window", name, local[0].Name)
		}
		destroyed := slices.DeleteFunc(slices.Clone(now.Destroyed), func(r *tkcoordv1.RegionStatus) bool { return r.Name != name })
		switch {
		case slices.ContainsFunc(destroyed, func(r *tkcoordv1.RegionStatus) bool { return r.SilentMs >= 0 }):
			warn("this takes back region %s, which was declared destroyed and has returned", name)
		case len(destroyed) > 0:
			warn("the name %s is added for a new or restored cluster. The cluster that was declared destroyed stays refused; "+
				"if it returns, run this command again to take it back", name)
		case len(now.Applicants) > 0 && findRegion(now.Applicants, name) == nil:
			warn("no cluster named %s has asked to join yet, but cluster %s has", name, now.Applicants[0].Name)
		}
		return nil
	}
}

// findUnmatchedNames returns the elements of a policyset.Set, other than *, that match none of the cluster's policies.
func findUnmatchedNames(ctx context.Context, c *client, names []string) ([]string, error) {
	if len(names) == 0 {
		return nil, nil
	}
	res, err := getPolicies(ctx, c)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		for _, p := range res.Policies {
			if (policyset.Set{name}).Contains(p.Policy.GetName()) {
				return true
			}
		}
		return name == "*"
	}), nil
}

func newRegionRemoveCommand(a *cli) *cobra.Command {
	var yes, destroyed bool
	var choice recoveryChoice
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Stop granting credits to a region",
		Long: `Stop granting credits to a region, until 'tkcoord region add' readmits it. Run
the command at the parent. The region then denies requests, so run 'tkcoord
region drain' first if it still has traffic.

The credits that the region holds stay counted until their windows end, and it
keeps its half of each delegated key until it has returned the key. So the
command never causes a limit to be exceeded.

--destroyed can cause limits to be exceeded. With it you declare that no node of
the region will ever run again, and the parent frees the region's delegated keys
and its name. The parent cannot distinguish a destroyed region from one that is
cut off. A region that is only cut off keeps spending: with a limit of 20, up to
30 are admitted in every window for each delegated key. The command shows what
is at risk and asks for confirmation; without a terminal it needs --yes. If the
region returns, it is refused and both clusters raise an alarm.

` + lostKeysHelp,
		Example: `  tkcoord region remove eu
  tkcoord region remove eu --destroyed --choose service`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			name := args[0]
			if destroyed {
				req := &tkcoordv1.RegionsChangeRequest{
					Change: "destroy", Region: name, ConfirmDestroyed: true, TrustReports: choice == chooseService,
				}
				return a.changeRegion(cmd, req, "region "+name+" is declared destroyed", a.confirmDestroyed(req, yes))
			}
			if choice != "" {
				return usagef("--choose needs --destroyed, because a region that is only removed returns its keys")
			}
			ask := a.confirmRemoval(name, yes)
			return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "remove", Region: name}, "region "+name+" is removed", ask)
		},
	}
	cmd.Flags().BoolVar(&destroyed, "destroyed", false, "none of its nodes will ever run again; if one does, limits can be exceeded")
	registerLostKeysChoice(cmd, &choice)
	registerYes(cmd, &yes)
	return cmd
}

// confirmRemoval warns if the region has keys to return, and asks for confirmation unless yes is set.
func (a *cli) confirmRemoval(name string, yes bool) regionPreflight {
	return func(ctx context.Context, c *client, now *tkcoordv1.RegionsGetResponse) error {
		if n := findRegion(now.Regions, name).GetDelegatedKeys(); n > 0 {
			fmt.Fprint(a.stderr, wrapText("", fmt.Sprintf("warning: region %s is the home of %s, and keeps half of their limits "+
				"until it has returned them. Keep it running until tkcoord region status shows none; if it is lost, use --destroyed",
				name, pluralize(n, "key"))))
		}
		return a.confirmRegionChange(yes, "Region "+name+" will deny all requests under the root's policies. Continue?")(ctx, c, now)
	}
}

// confirmDestroyed states the risk of declaring a region destroyed, also if yes is set, and otherwise
// asks on the terminal.
func (a *cli) confirmDestroyed(req *tkcoordv1.RegionsChangeRequest, yes bool) regionPreflight {
	name := req.Region
	return func(ctx context.Context, c *client, now *tkcoordv1.RegionsGetResponse) error {
		region := findRegion(now.Regions, name)
		if region == nil {
			return hint(fmt.Errorf("cluster %s has no region %q", now.Cluster, name), "tkcoord region status lists its regions")
		}
		fmt.Fprint(a.stderr, destroyRiskText(region), lostKeysText(region, req.TrustReports))
		return a.confirmRegionChange(yes, "Are you sure that no node of region "+name+" will ever run again?")(ctx, c, now)
	}
}

// destroyRiskText warns that a region which is declared destroyed may still be running.
func destroyRiskText(region *tkcoordv1.RegionStatus) string {
	lastContact := "has not been seen"
	if region.SilentMs >= 0 {
		lastContact = "was last seen " + formatDuration(region.SilentMs) + " ago"
	}
	text := wrapText("", fmt.Sprintf("warning: region %s %s. The parent cannot tell whether it is destroyed or only cut off.",
		region.Name, lastContact))
	if mayHaveKeys(region) {
		return text
	}
	return text + wrapText("", "It has no delegated keys, so no limit is exceeded if it still runs. It will be refused when it returns.")
}

func newRegionClearAlarmCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:   "clear-alarm NAME",
		Short: "Clear the alarm about a destroyed region that has returned",
		Long: `Clear the alarm about a region that was declared destroyed and has returned. Run
it at the parent, at least 10 seconds after you have stopped the region's nodes.
The region stays destroyed, and the alarm is raised again if it returns again.

To take the region back instead, run 'tkcoord region add'.`,
		Example: `  tkcoord region clear-alarm eu`,
		Args:    wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &tkcoordv1.RegionsChangeRequest{Change: "clear-alarm", Region: args[0]}
			return a.changeRegion(cmd, req, "the alarm about region "+args[0]+" is cleared", nil)
		},
	}
}

func newRegionLeaveCommand(a *cli) *cobra.Command {
	var yes bool
	cmd := &cobra.Command{
		Use:   "leave",
		Short: "Make a region forget its parent and the root's policies",
		Long: `Make a region forget its parent and the root's policies. Run it in the region.

A region trusts only the first parent that accepted it. After this command, it
joins the cluster that --parent names now, once it has been added there. If its
nodes have no --parent, it becomes a root. Its own regions stay with it.

Drain the region first. It forgets the keys that are delegated to it, and a root
that still runs withholds half of their limits until the region is declared
destroyed there.`,
		Example: `  tkcoord region leave --addr eu-1:7700`,
		Args:    wantArgs(0, 0, ""),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ask := a.confirmRegionChange(yes, "It will lose all policies of the root, and the usage of its delegated keys. Continue?")
			return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "leave"}, "the parent is forgotten", ask)
		},
	}
	registerYes(cmd, &yes)
	return cmd
}

// confirmRegionChange returns a preflight that names the cluster and asks for confirmation, unless
// yes is set.
func (a *cli) confirmRegionChange(yes bool, prompt string) regionPreflight {
	return func(ctx context.Context, _ *client, now *tkcoordv1.RegionsGetResponse) error {
		return a.confirm(ctx, yes, "This is cluster %s.\n%s", now.Cluster, prompt)
	}
}

// changeRegion runs preflight, which may be nil, makes the change, and prints done.
func (a *cli) changeRegion(cmd *cobra.Command, req *tkcoordv1.RegionsChangeRequest, done string, preflight regionPreflight) error {
	c, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer c.Close()
	now, err := getRegions(cmd.Context(), c, &tkcoordv1.RegionsGetRequest{})
	if err != nil {
		return err
	}
	if preflight != nil {
		if err := preflight(cmd.Context(), c, now); err != nil {
			return err
		}
	}
	res, err := sendRegionChange(cmd.Context(), c, req)
	if err != nil {
		return err
	}
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, map[string]string{"cluster": now.Cluster, "change": req.Change, "region": req.Region})
	}
	if res.Access != "" {
		done += "\nit " + oneLine(res.Access)
	}
	return a.print("cluster %s: %s\n", now.Cluster, done)
}

func sendRegionChange(ctx context.Context, c *client, req *tkcoordv1.RegionsChangeRequest) (*tkcoordv1.RegionsChangeResponse, error) {
	res, err := callCluster(ctx, c, retryUnsafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RegionsChangeResponse, error) {
			return tkcoordv1.NewRegionsClient(conn).Change(ctx, req)
		})
	if errors.Is(err, errUnknownOutcome) {
		return nil, hint(err, "tkcoord region status shows whether it was done")
	}
	return res, err
}

// awaitRegion polls the parent's view of a region until pending returns "" for it or wait has passed, and
// returns the last view. pending says what the command is waiting for, which is printed when it changes.
func (a *cli) awaitRegion(
	ctx context.Context, c *client, name string, wait time.Duration, pending func(*tkcoordv1.RegionStatus) string,
) (*tkcoordv1.RegionStatus, error) {
	for deadline, printed := time.Now().Add(wait), ""; ; {
		res, err := getRegions(ctx, c, &tkcoordv1.RegionsGetRequest{Holdings: true})
		if err != nil {
			return nil, err
		}
		r := findRegion(res.Regions, name)
		if r == nil {
			return nil, hint(fmt.Errorf("cluster %s has no region %q", res.Cluster, name), "tkcoord region status lists its regions")
		}
		text := pending(r)
		if text == "" || !time.Now().Before(deadline) {
			return r, nil
		}
		if text != printed {
			printed = text
			fmt.Fprint(a.stderr, wrapText("", "waiting: "+text))
		}
		select {
		case <-ctx.Done():
			return nil, errInterrupted
		case <-time.After(min(time.Second, time.Until(deadline))):
		}
	}
}
