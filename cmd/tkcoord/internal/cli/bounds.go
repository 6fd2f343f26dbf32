package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/api/wire"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/bound"
	"google.golang.org/grpc"
)

// boundUsage has the help text of the flag of each bound of the replicated state.
var boundUsage = map[bound.Name]string{
	"sessions":        "maximum number of sessions of edges and regions",
	"responses":       "maximum number of decisions that are remembered for calls with an idempotency key",
	"batch_responses": "maximum number of decisions that are remembered until the SDK acknowledges them",
	"tickets":         "maximum number of tickets that hold or wait for permits",
	"slots":           "maximum number of slots taken with Admit",
	"budgets":         "maximum number of keys of all policies",
	"delegations":     "maximum number of keys that have a home region",
	"references":      "maximum number of remembered references of top-ups, refunds and restarts",
	"key_records":     "maximum number of key records of all policies",
	"reservations":    "maximum number of open reservations",
	"leases":          "maximum number of leases, counting one for each key and edge",
}

// boundOptions are the flags for the bounds of the replicated state.
type boundOptions struct {
	flags  *pflag.FlagSet
	values map[bound.Name]*int64
}

// flagName returns the name of a bound's flag, without its hyphens.
func flagName(name bound.Name) string { return strings.TrimPrefix(name.Flag(), "--") }

// register defines a flag for each bound. Their help shows the defaults of a new cluster if
// showDefaults is true.
func (o *boundOptions) register(f *pflag.FlagSet, showDefaults bool) {
	o.flags, o.values = f, make(map[bound.Name]*int64)
	for _, l := range fsm.DefaultSettings().Limits() {
		if !showDefaults {
			l.Value = 0
		}
		o.values[l.Bound] = f.Int64(flagName(l.Bound), int64(l.Value), boundUsage[l.Bound])
	}
}

// given returns the limits that were set by flags, by the names of their bounds.
func (o *boundOptions) given() map[string]int64 {
	limits := make(map[string]int64)
	for name, value := range o.values {
		if o.flags.Changed(flagName(name)) {
			limits[string(name)] = *value
		}
	}
	return limits
}

func (o *boundOptions) validate() error {
	var errs []error
	given := o.given()
	for _, l := range fsm.DefaultSettings().Limits() {
		if value, ok := given[string(l.Bound)]; ok {
			errs = append(errs, validateLimit(l.Bound, value))
		}
	}
	return errors.Join(errs...)
}

// minLimit is the smallest limit of a bound at which one caller leaves a unit for the others.
const minLimit = 5

func validateLimit(name bound.Name, value int64) error {
	if value < minLimit || value > math.MaxInt32 {
		return fmt.Errorf("%s: got %d, want %d to %d", name.Flag(), value, minLimit, math.MaxInt32)
	}
	return nil
}

func newBoundsCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bounds",
		Short: "Show who uses sessions, streams and other bounded resources",
		Long: `Show the limit and the use of each bound of the cluster and of the node that
responds, with the caller or policy that uses the most. One caller alone can
take 80 % of a bound, so that the others are not affected when it reaches its
part.

'tkcoord operator bounds set' changes the bounds of the cluster. The bounds of a
node are flags of 'tkcoord serve'.`,
		Example: `  tkcoord operator bounds
  tkcoord operator bounds set --max-sessions 500000`,
		Args:              unknownCommand,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := callCluster(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetBoundsResponse, error) {
					return tkcoordv1.NewAdminClient(conn).GetBounds(ctx, &tkcoordv1.GetBoundsRequest{})
				})
			if err != nil {
				return err
			}
			return a.showBounds(res)
		},
	}
	cmd.AddCommand(newBoundsSetCommand(a))
	return cmd
}

// A boundReport is one element of the JSON output of tkcoord operator bounds.
type boundReport struct {
	Name string `json:"name"`
	// NodeID is empty for a bound of the cluster.
	NodeID      string `json:"node_id"`
	Flag        string `json:"flag"`
	Limit       int64  `json:"limit"`
	Used        int64  `json:"used"`
	Largest     string `json:"largest"`
	LargestUsed int64  `json:"largest_used"`
}

func (a *cli) showBounds(res *tkcoordv1.GetBoundsResponse) error {
	reports := []boundReport{}
	var t table
	t.row("BOUND", "OF", "USED", "LIMIT", "FLAG", "LARGEST USER")
	add := func(node string, bounds []*tkcoordv1.Bound) {
		for _, b := range bounds {
			r := boundReport{b.Name, node, bound.Name(b.Name).Flag(), b.Limit, b.Used, b.Largest, b.LargestUsed}
			largest := "-"
			if r.LargestUsed > 0 {
				largest = fmt.Sprintf("%s (%d)", r.Largest, r.LargestUsed)
			}
			reports = append(reports, r)
			t.row(r.Name, cmp.Or(node, "cluster"), fmt.Sprint(r.Used), fmt.Sprint(r.Limit), r.Flag, largest)
		}
	}
	add("", res.ClusterBounds)
	add(res.NodeId, res.NodeBounds)
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, struct {
			Bounds []boundReport `json:"bounds"`
		}{reports})
	}
	return t.write(a.stdout)
}

func newBoundsSetCommand(a *cli) *cobra.Command {
	var o boundOptions
	cmd := &cobra.Command{
		Use:   "set",
		Short: "Change bounds of the running cluster",
		Long: `Change bounds of the cluster. The change takes effect at once on all nodes, each
of which needs the memory for a full bound. A limit below the current use ends
nothing: new sessions, tickets and so on are refused until enough have ended.`,
		Example:           `  tkcoord operator bounds set --max-sessions 500000 --max-tickets 250000`,
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			limits := o.given()
			if len(limits) == 0 {
				return usageError{errors.New("no bound is given: use a flag such as --max-sessions")}
			}
			if err := o.validate(); err != nil {
				return usageError{err}
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			_, err = callCluster(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.SetBoundsResponse, error) {
					return tkcoordv1.NewAdminClient(conn).SetBounds(ctx, &tkcoordv1.SetBoundsRequest{Limits: limits})
				})
			if err != nil {
				return err
			}
			if a.opts.output == formatJSON {
				return writeJSON(a.stdout, struct {
					Limits map[string]int64 `json:"limits"`
				}{limits})
			}
			for _, l := range wire.LimitsFromProto(limits) {
				if err := a.print("%s: the limit is now %d\n", l.Bound, l.Value); err != nil {
					return err
				}
			}
			return nil
		},
	}
	o.register(cmd.Flags(), false)
	return cmd
}
