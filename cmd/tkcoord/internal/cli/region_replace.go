package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// regionStoppedAfterMs is for how long a region must have been silent before its parent accepts that the
// region is stopped.
const regionStoppedAfterMs = 10_000

func newRegionReplaceCommand(a *cli) *cobra.Command {
	var yes bool
	var choice recoveryChoice
	var generation uint64
	var wait time.Duration
	cmd := &cobra.Command{
		Use:   "replace NAME",
		Short: "Give a region's name to its restored or recovered copy",
		Long: `Give a region's name to the cluster that 'tkcoord operator recover' or 'tkcoord
snapshot restore' has made of it. Run the command at the parent, after you have
started that cluster with --parent. Until then the parent refuses the copy,
because it may be a drill. Afterwards the parent refuses the former region.

The former region must have been silent for 10 seconds. The parent cannot tell
whether it is lost or only cut off. If it is cut off, it keeps spending its half
of each delegated key, and limits are exceeded by that much until it reaches the
parent again.

` + lostKeysHelp + `

To reverse a mistake, stop the copy and repeat the command. The name then goes
back to the former region.`,
		Example: `  tkcoord region replace eu
  tkcoord region replace eu --generation 1767225600000 --yes`,
		Args: wantArgs(1, 1, "one NAME"),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &tkcoordv1.RegionsChangeRequest{
				Change: "replace", Region: args[0], Generation: generation, TrustReports: choice == chooseService,
			}
			return a.changeRegion(cmd, req, "region "+args[0]+" is replaced", a.confirmReplacement(req, wait, yes))
		},
	}
	cmd.Flags().Uint64Var(&generation, "generation", 0,
		"`number` of the copy, which tkcoord region status lists; needed if several are running")
	cmd.Flags().DurationVar(&wait, "wait", 30*time.Second, "how long to wait for the copy to appear and for the region to fall silent")
	registerLostKeysChoice(cmd, &choice)
	registerYes(cmd, &yes)
	return cmd
}

// confirmReplacement waits until the replacement is possible, sets req.Generation if the operator has not,
// and asks for confirmation unless yes is set.
func (a *cli) confirmReplacement(req *tkcoordv1.RegionsChangeRequest, wait time.Duration, yes bool) regionPreflight {
	return func(ctx context.Context, c *client, now *tkcoordv1.RegionsGetResponse) error {
		pending := func(r *tkcoordv1.RegionStatus) string { return pendingReplacement(r, req.Generation) }
		r, err := a.awaitRegion(ctx, c, req.Region, wait, pending)
		if err != nil {
			return err
		}
		if text := pending(r); text != "" {
			return hint(errors.New(text), "nothing was changed")
		}
		if req.Generation == r.Generation {
			return nil // The command is repeated.
		}
		copies := runningCopies(r, req.Generation)
		if len(copies) > 1 {
			return hint(fmt.Errorf("%d copies of region %s are running", len(copies), r.Name),
				"choose one with --generation; tkcoord region status lists them")
		}
		req.Generation = copies[0].Generation
		fmt.Fprint(a.stderr, lostKeysText(r, req.TrustReports))
		question := wrapText("", fmt.Sprintf("Generation %s takes the name %s, and generation %s is refused from now on. If that one is "+
			"only cut off, limits are exceeded by its halves of keys. Are its nodes stopped or lost?",
			generationText(req.Generation), r.Name, generationText(r.Generation)))
		return a.confirmRegionChange(yes, strings.TrimSpace(question))(ctx, c, now)
	}
}

// runningCopies returns the claims to a region's name whose clusters are still asking. If generation is not
// 0, it returns only the claim of that generation.
func runningCopies(r *tkcoordv1.RegionStatus, generation uint64) []*tkcoordv1.RegionClaim {
	return slices.DeleteFunc(slices.Clone(r.Claims), func(c *tkcoordv1.RegionClaim) bool {
		return c.SilentMs > regionSilentAfterMs || generation != 0 && c.Generation != generation
	})
}

// pendingReplacement says why a region cannot be replaced yet by the given generation, or by any if that is 0.
// It returns "" if it can.
func pendingReplacement(r *tkcoordv1.RegionStatus, generation uint64) string {
	switch {
	case generation != 0 && generation == r.Generation:
	case len(runningCopies(r, generation)) == 0:
		return fmt.Sprintf("no such copy of region %s is asking the parent: start it with --parent", r.Name)
	case r.SilentMs >= 0 && r.SilentMs < regionStoppedAfterMs:
		return fmt.Sprintf("region %s has been running within the last %d s: stop its nodes, unless the copy is a drill",
			r.Name, regionStoppedAfterMs/1000)
	}
	return ""
}

// claimsText describes the refused copies of a parent's regions, and what the operator can do about them.
func claimsText(regions []*tkcoordv1.RegionStatus) string {
	var b strings.Builder
	for _, r := range regions {
		for _, c := range r.Claims {
			advice := "In a drill, nothing needs to be done. If the region is lost, run:"
			if c.Generation < r.Generation {
				advice = "It was replaced, so stop its nodes. If that was a mistake, stop the replacement and run:"
			}
			b.WriteString("\n" + wrapText("", fmt.Sprintf("generation %s of region %s asked %s ago and is refused. %s",
				generationText(c.Generation), r.Name, formatDuration(c.SilentMs), advice)))
			fmt.Fprintf(&b, "  tkcoord region replace %s --generation %d\n", r.Name, c.Generation)
		}
	}
	return b.String()
}
