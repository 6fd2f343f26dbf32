package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/headers"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// maxRepeat is the largest value of --repeat. The command keeps all decisions in memory.
const maxRepeat = 1_000_000

func newCheckCommand(a *cli) *cobra.Command {
	costs, repeat, local, anyOf := []int64{1}, 1, false, false
	var plans []string
	cmd := &cobra.Command{
		Use:     "check POLICY KEY [POLICY KEY]...",
		GroupID: groupPolicies,
		Short:   "Check a request against a policy, and show the decision",
		Long: `Ask the cluster to decide a request, and show the decision. An allowed request
counts against the limit.

With several policies, the request is charged to all of them or to none. BOUND
BY names the policy that denied the request, or else the one with the least
capacity left. A policy with overdraft allows the request if any of its limit is
left, and counts the whole cost.

With --wait, a request that does not fit waits for its turn, in order of
arrival, and is charged only then. --timeout does not include that time.

With --local, the command acts as an edge of the SDK: the cluster decides the
first requests, and the command then leases credits if the key is busy and its
policy allows that. Unspent credits are returned when the command exits.

The exit code is 0 if every request was allowed, and 3 if any was denied. If the
cluster could not decide, the command fails, regardless of the node's --fail
setting.`,
		Example: `  tkcoord check api user-17
  tkcoord check api user-17 -n 5 --repeat 30
  tkcoord check api user-17 --plan pro
  tkcoord check api user-17 --wait 30s
  tkcoord check user ann team red tokens acme -n 1,1,500
  tkcoord check api user-17 --local --repeat 1000
  tkcoord check api user-17 >/dev/null && echo allowed`,
		Args:              wantArgs(2, -1, "POLICY and KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := newCheckReport(args, costs, plans)
			if err != nil {
				return err
			}
			r.Any = anyOf
			if anyOf && local {
				return usagef("--any: cannot be combined with --local, because only the cluster can decide such a request")
			}
			waitMs, err := parseWaitFlag(cmd)
			if err != nil {
				return err
			}
			if waitMs != nil && local {
				return usagef("--wait: cannot be combined with --local, because requests wait at the cluster")
			}
			if repeat < 1 || repeat > maxRepeat {
				return usagef("--repeat: got %d, want 1 to %d", repeat, maxRepeat)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if local {
				return a.checkLocal(cmd.Context(), c, r, repeat)
			}
			return a.showChecks(r, r.checkAtCluster(cmd.Context(), c, repeat, waitMs))
		},
	}
	cmd.Flags().Int64SliceVarP(&costs, "cost", "n", costs, "`units` that a request costs, or a list with one cost per policy")
	cmd.Flags().StringSliceVar(&plans, "plan", nil, "`name` of the plan that sets the key's limit, or a list with one per policy")
	cmd.Flags().BoolVar(&anyOf, "any", false, "allow the request if at least one of the policies allows it")
	cmd.Flags().IntVar(&repeat, "repeat", repeat, "number of requests to send, one after the other")
	cmd.Flags().BoolVar(&local, "local", false, "decide as an edge does, from leased credits where possible")
	addWaitFlag(cmd)
	return cmd
}

// A checkReport is the JSON output of tkcoord check.
type checkReport struct {
	Policy    string           `json:"policy"`
	Key       string           `json:"key"`
	N         int64            `json:"n"`
	Plan      string           `json:"plan,omitempty"`
	Also      []partReport     `json:"also,omitempty"`
	Any       bool             `json:"any,omitempty"`
	Allowed   int              `json:"allowed"`
	Denied    int              `json:"denied"`
	Decisions []decisionReport `json:"decisions"`
}

// A partReport is one of the limits that a request with several parts is checked against.
type partReport struct {
	Policy string `json:"policy"`
	Key    string `json:"key"`
	N      int64  `json:"n"`
	Plan   string `json:"plan,omitempty"`
}

// newCheckReport returns a report without decisions. See parseParts for the arguments.
func newCheckReport(args []string, costs []int64, plans []string) (*checkReport, error) {
	parts, err := parseParts(args, costs, plans)
	if err != nil {
		return nil, err
	}
	p := parts[0]
	return &checkReport{Policy: p.Policy, Key: p.Key, N: p.N, Plan: p.Plan, Also: parts[1:], Decisions: []decisionReport{}}, nil
}

// parseParts returns the parts of a request. args are pairs of policy and key. costs has either one cost
// for all pairs or one cost for each pair, and so has plans unless it is empty.
func parseParts(args []string, costs []int64, plans []string) ([]partReport, error) {
	parts := make([]partReport, len(args)/2)
	switch {
	case len(args)%2 != 0:
		return nil, usagef("want a KEY after the policy %q", args[len(args)-1])
	case len(costs) != 1 && len(costs) != len(parts):
		return nil, usagef("-n: got %d costs, want one, or one for each policy", len(costs))
	case len(plans) > 1 && len(plans) != len(parts):
		return nil, usagef("--plan: got %d plans, want one, or one for each policy", len(plans))
	case len(plans) == 0:
		plans = []string{""}
	}
	for i := range parts {
		parts[i] = partReport{args[2*i], args[2*i+1], costs[i%len(costs)], plans[i%len(plans)]}
		if err := validateAmount("-n", parts[i].N); err != nil {
			return nil, err
		}
	}
	return parts, nil
}

// checkAtCluster sends repeat checks to the cluster, one after the other, and adds the decisions to
// r. It stops at the first error.
func (r *checkReport) checkAtCluster(ctx context.Context, c *client, repeat int, waitMs *int64) error {
	req := &tkcoordv1.ChargeRequest{WaitMs: waitMs}
	for _, p := range append([]partReport{{r.Policy, r.Key, r.N, r.Plan}}, r.Also...) {
		req.Parts = append(req.Parts, &tkcoordv1.ChargePart{
			Policy: p.Policy, Key: p.Key, Cost: p.N, Plan: p.Plan, Alternative: r.Any && len(r.Also) > 0,
		})
	}
	for range repeat {
		res, err := c.charge(ctx, req)
		if err != nil {
			return err
		}
		v := wire.StackDecisionFromProto(res)
		r.add(decisionReport{CheckResponse: jsonv1.CheckResponseOf(v, r.subjects(), time.Now().UnixMilli())}, v.Binding)
	}
	return nil
}

// subjects returns the policy and the key of each part of the request.
func (r *checkReport) subjects() []jsonv1.Subject {
	subjects := []jsonv1.Subject{{Policy: r.Policy, Key: r.Key}}
	for _, p := range r.Also {
		subjects = append(subjects, jsonv1.Subject{Policy: p.Policy, Key: p.Key})
	}
	return subjects
}

// showChecks prints the decisions in r, even if the command failed after making them. It returns
// failed if that is not nil, and otherwise errNo if a request was denied.
func (a *cli) showChecks(r *checkReport, failed error) error {
	if len(r.Decisions) > 0 {
		if err := r.write(a.stdout, a.opts.output); err != nil {
			return err
		}
	}
	if failed == nil && r.Denied > 0 {
		return errNo
	}
	return failed
}

// checkLocal opens a temporary edge, makes repeat checks there, and prints the decisions.
func (a *cli) checkLocal(ctx context.Context, c *client, r *checkReport, repeat int) (err error) {
	// NB: an edge opens even if its cluster is unreachable, but the user wants an error in that
	// case.
	if err := c.checkReachable(ctx); err != nil {
		return err
	}
	e, err := edge.Open(ctx, c.edgeConfig())
	if err != nil {
		return err
	}
	failed := r.checkAtEdge(ctx, e, c.timeout, repeat)
	if err := e.Close(); err != nil && failed == nil {
		failed = fmt.Errorf("close the edge: %w", err)
	}
	return a.showChecks(r, failed)
}

// checkReachable returns an error unless the client can connect to at least one of its addresses.
func (c *client) checkReachable(ctx context.Context) error {
	_, err := callAcrossRestart(ctx, c, retrySafe, func(context.Context, grpc.ClientConnInterface) (struct{}, error) {
		return struct{}{}, nil
	})
	return err
}

// edgeConfig returns the configuration of an edge that lives for one command. The edge fails
// closed.
func (c *client) edgeConfig() edge.Config {
	cfg := edge.DefaultConfig()
	cfg.EdgeID = "tkcoord-" + strings.ToLower(rand.Text())
	cfg.Addresses = c.addrs
	cfg.DialOptions = []grpc.DialOption{grpc.WithTransportCredentials(c.creds)}
	if c.token != nil {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithPerRPCCredentials(c.token))
	}
	cfg.UnavailableAfter = c.timeout
	cfg.CloseTimeout = min(cfg.CloseTimeout, c.timeout)
	cfg.Logger = slog.New(slog.DiscardHandler)
	return cfg
}

// checkAtEdge makes repeat checks at the edge e, one after the other, and adds the decisions to r.
// It stops at the first error.
func (r *checkReport) checkAtEdge(ctx context.Context, e *edge.Edge, timeout time.Duration, repeat int) error {
	parts := []edge.Part{{Limiter: e.Limiter(r.Policy), Key: r.Key, Cost: r.N, Plan: r.Plan}}
	for _, p := range r.Also {
		parts = append(parts, edge.Part{Limiter: e.Limiter(p.Policy), Key: p.Key, Cost: p.N, Plan: p.Plan})
	}
	for range repeat {
		limited, cancel := context.WithTimeout(ctx, timeout)
		v, err := edge.CheckAll(limited, parts...)
		cancel()
		switch {
		case ctx.Err() != nil:
			return errInterrupted
		case errors.Is(err, edge.ErrUnknownPolicy):
			return hint(err, "tkcoord policy get --counters lists the policies")
		case err != nil:
			return explainEdgeError(err, timeout)
		}
		r.add(edgeReport(v, r.subjects()), v.Binding)
	}
	return nil
}

// add records a decision. binding is the index of the part that determined it: 0 for the first
// policy, and i for r.Also[i-1].
func (r *checkReport) add(d decisionReport, binding int) {
	if binding > 0 && binding <= len(r.Also) {
		d.boundBy = &r.Also[binding-1]
	} else if len(r.Also) > 0 {
		d.boundBy = &partReport{r.Policy, r.Key, r.N, r.Plan}
	}
	if d.Allowed {
		r.Allowed++
	} else {
		r.Denied++
	}
	r.Decisions = append(r.Decisions, d)
}

// edgeReport converts the decision of an edge on a request whose parts have the given subjects.
func edgeReport(v edge.StackDecision, subjects []jsonv1.Subject) decisionReport {
	r := decisionReport{WindowMs: v.Window.Milliseconds(), Source: v.Source.String()}
	r.Decision = edgeDecision(v.Decision)
	if len(subjects) > 1 {
		r.BindingPolicy = subjects[v.Binding].Policy
		for i, d := range v.Parts {
			r.Parts = append(r.Parts, jsonv1.PartDecision{Subject: subjects[i], Decision: edgeDecision(d)})
		}
	}
	return r
}

func edgeDecision(d edge.Decision) jsonv1.Decision {
	one := jsonv1.Decision{
		Allowed: d.Allowed, Limit: d.Limit, Remaining: d.Remaining, ResetAfterMs: d.ResetAfter.Milliseconds(),
		RetryAfterMs: headers.RetryAfterMillis(d), Reason: d.Reason.String(), Shadow: d.Shadow, Unenforced: d.Unenforced,
		RemainingIsEstimate: d.RemainingIsEstimate, Window: d.WindowName, Fallback: d.Fallback, FromBalance: d.FromBalance,
		Advice: strategy.PropertiesOf(d.Reason).Advice,
	}
	if !d.ResetAt.IsZero() {
		one.ResetAtMs = d.ResetAt.UnixMilli()
	}
	if !d.ChargedAt.IsZero() {
		one.ChargedAtMs = d.ChargedAt.UnixMilli()
	}
	return one
}

func (r *checkReport) write(w io.Writer, format string) error {
	if format == formatJSON {
		return writeJSON(w, r)
	}
	var t table
	row := func(cells []any, bound string) {
		if bound != "" {
			cells = slices.Concat(cells[:3], cells[4:], []any{bound}) // drop the RESET column to make space
		}
		t.row(cells...)
	}
	advice := ""
	for i, d := range r.Decisions {
		head, bound := "", ""
		if d.boundBy != nil {
			head, bound = "BOUND BY", d.boundBy.Policy+" "+d.boundBy.Key
		}
		if i == 0 {
			row(decisionHeader, head)
		}
		row(d.row(), bound)
		advice = cmp.Or(advice, d.Advice)
	}
	if err := t.write(w); err != nil || advice == "" {
		return err
	}
	_, err := fmt.Fprintf(w, "\n%s\n", advice)
	return err
}
