package cli

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func newRegionDrainCommand(a *cli) *cobra.Command {
	var undo bool
	var wait time.Duration
	cmd := &cobra.Command{
		Use:   "drain NAME",
		Short: "Move traffic and credits away from a region",
		Long: `Move traffic and credits away from a region, before maintenance or its removal.
Run the command at the parent.

The region's nodes report that they are not ready, so that load balancers send
their traffic elsewhere. Requests that still arrive are served: the root decides
them, and edges get the credits that they ask for. The region returns all other
credits and its delegated keys.

The command prints whether the region can be stopped or removed without losing
credits, and may be repeated. With --wait it waits for that, and fails if the
time runs out. The drain continues until --undo ends it.`,
		Example: `  tkcoord region drain eu --wait 10m
  tkcoord region drain eu --undo`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			switch name := args[0]; {
			case wait < 0 || undo && wait > 0:
				return usagef("--wait: got %v, want a positive duration and no --undo", wait)
			case undo:
				return a.changeRegion(cmd, &tkcoordv1.RegionsChangeRequest{Change: "undrain", Region: name},
					"region "+name+" is no longer drained", nil)
			default:
				return a.drainRegion(cmd, name, wait)
			}
		},
	}
	cmd.Flags().BoolVar(&undo, "undo", false, "end the drain, so that the region takes traffic again")
	cmd.Flags().DurationVar(&wait, "wait", 0, "how long to wait until the region is drained")
	return cmd
}

// A drainReport is the JSON output of tkcoord region drain.
type drainReport struct {
	Region  string `json:"region"`
	Drained bool   `json:"drained"`
	Pending string `json:"pending"` // why the region is not drained yet
}

func (a *cli) drainRegion(cmd *cobra.Command, name string, wait time.Duration) error {
	c, err := a.connect(cmd)
	if err != nil {
		return err
	}
	defer c.Close()
	if _, err := sendRegionChange(cmd.Context(), c, &tkcoordv1.RegionsChangeRequest{Change: "drain", Region: name}); err != nil {
		return err
	}
	r, err := a.awaitRegion(cmd.Context(), c, name, wait, pendingDrain)
	if err != nil {
		return hint(err, "the drain continues; repeat the command to see its progress")
	}
	report := drainReport{Region: name, Pending: pendingDrain(r)}
	report.Drained = report.Pending == ""
	if a.opts.output == formatJSON {
		err = writeJSON(a.stdout, report)
	} else {
		err = a.print("%s", report.text())
	}
	if err == nil && wait > 0 && !report.Drained {
		return hint(errors.New("the region is not drained after "+wait.String()), "the drain continues")
	}
	return err
}

func (r *drainReport) text() string {
	if !r.Drained {
		return wrapText("", fmt.Sprintf("region %s is draining: %s. Repeat the command, or give --wait.", r.Region, r.Pending))
	}
	return wrapText("", fmt.Sprintf("region %s is drained: it holds no credits, and can be stopped or removed", r.Region))
}

// pendingDrain says why a region that is being drained cannot be removed yet without losing credits. It
// returns "" if it can. r must include the region's holdings.
func pendingDrain(r *tkcoordv1.RegionStatus) string {
	var unspent []string
	for _, h := range r.Holdings {
		if h.Unspent > 0 {
			unspent = append(unspent, fmt.Sprintf("%d under %q", h.Unspent, h.Policy))
		}
	}
	const maxNamed = 5
	switch {
	case !r.Draining:
		return "the drain was undone"
	case !r.DrainAcknowledged && r.SilentMs > regionSilentAfterMs:
		return "it is silent, and has not confirmed the drain"
	case !r.DrainAcknowledged && r.ClusterId != "":
		return "it has not confirmed the drain"
	case r.DelegatedKeys > 0:
		return "it is still the home of " + pluralize(r.DelegatedKeys, "key")
	case r.MayHoldLostKeys:
		return "it has not returned the keys that were delegated before the recovery"
	case len(unspent) > 0:
		return "it, its edges or its regions still hold credits: " + strings.Join(unspent[:min(len(unspent), maxNamed)], ", ")
	}
	return ""
}
