package cli

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// reservedPermitTTL is the TTL in ms of the permits of a reservation. It is the longest possible, because scripts are slow to renew.
const reservedPermitTTL = int64(fsm.MaxTicketTTL)

// reserveFlags are the flags of tkcoord reserve.
type reserveFlags struct {
	costs        []int64
	plans, final []string
	ttl          time.Duration
	quiet        bool
}

func newReserveCommand(a *cli) *cobra.Command {
	f := reserveFlags{costs: []int64{1}, ttl: 10 * time.Minute}
	cmd := &cobra.Command{
		Use:     "reserve POLICY KEY [POLICY KEY]...",
		GroupID: groupPolicies,
		Short:   "Set the estimated cost of a request aside",
		Long: `Set the estimated cost of a request aside, and show the decision with the ID of
the reservation. Pass the ID and the real cost to tkcoord settle. A reservation
that is not settled within --ttl is charged in full.

With several policies, the cost is reserved under all of them or under none.
--final names the policies whose cost is already known, such as a limit on
requests. Their cost is charged at once.

Under a concurrency limit, the cost is a number of permits. They last for 30
seconds unless tkcoord renew extends them, and tkcoord settle releases them.

The exit code is 0 if the request was allowed, and 3 if it was denied.`,
		Example: `  tkcoord reserve tokens ann -n 4000 --ttl 2m
  tkcoord reserve api ann tokens ann tokens acme -n 1,4000,4000 --final api
  id=$(tkcoord reserve tokens ann -n 4000 --quiet)`,
		Args:              wantArgs(2, -1, "POLICY and KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req, err := f.request(args)
			if err == nil {
				req.WaitMs, err = parseWaitFlag(cmd)
			}
			if err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := c.charge(cmd.Context(), req)
			if err != nil {
				return err
			}
			return a.showReservation(req, res, f.quiet)
		},
	}
	cmd.Flags().Int64SliceVarP(&f.costs, "cost", "n", f.costs, "estimated `units`, or a list with one estimate per policy")
	cmd.Flags().StringSliceVar(&f.plans, "plan", nil, "`name` of the plan that sets the key's limit, or a list with one per policy")
	cmd.Flags().StringSliceVar(&f.final, "final", nil, "`policies` whose cost is known, and is charged at once")
	cmd.Flags().DurationVar(&f.ttl, "ttl", f.ttl, "time after which an unsettled reservation is charged in full")
	cmd.Flags().BoolVarP(&f.quiet, "quiet", "q", false, "print only the ID")
	addWaitFlag(cmd)
	return cmd
}

// request returns the request for args, which are pairs of policy and key.
func (f *reserveFlags) request(args []string) (*tkcoordv1.ChargeRequest, error) {
	parts, err := parseParts(args, f.costs, f.plans)
	if err != nil {
		return nil, err
	}
	if f.ttl < time.Millisecond || f.ttl > edge.MaxReservationTTL {
		return nil, usagef("--ttl: got %v, want 1ms to %v", f.ttl, edge.MaxReservationTTL)
	}
	req := &tkcoordv1.ChargeRequest{Reservation: &tkcoordv1.ReservationTerms{TtlMs: f.ttl.Milliseconds(), PermitTtlMs: reservedPermitTTL}}
	for _, p := range parts {
		req.Parts = append(req.Parts, &tkcoordv1.ChargePart{Policy: p.Policy, Key: p.Key, Cost: p.N, Plan: p.Plan, Estimate: true})
	}
	for _, name := range f.final {
		found := false
		for _, p := range req.Parts {
			if p.Policy == name {
				p.Estimate, found = false, true
			}
		}
		if !found {
			return nil, usagef("--final: got %q, want one of the policies of the request", name)
		}
	}
	return req, nil
}

// showReservation prints the response to req, and returns errNo if it is a denial.
func (a *cli) showReservation(req *tkcoordv1.ChargeRequest, res *tkcoordv1.ChargeResponse, quiet bool) (err error) {
	var subjects []jsonv1.Subject
	for _, p := range req.Parts {
		subjects = append(subjects, jsonv1.Subject{Policy: p.Policy, Key: p.Key})
	}
	reservation := jsonv1.ReserveResponse{
		CheckResponse: jsonv1.CheckResponseOf(wire.StackDecisionFromProto(res), subjects, time.Now().UnixMilli()),
		ID:            res.ReservationId, ExpiresAtMs: res.ExpiresAtMs, PermitTTLMs: res.PermitTtlMs, PermitsInShadow: res.PermitsInShadow,
	}
	d := decisionReport{CheckResponse: reservation.CheckResponse}
	if i := int(res.BindingPart); len(req.Parts) > 1 && i < len(req.Parts) {
		p := req.Parts[i]
		d.boundBy = &partReport{p.Policy, p.Key, p.Cost, p.Plan}
	}
	switch {
	case a.opts.output == formatJSON:
		err = writeJSON(a.stdout, reservation)
	case !quiet:
		err = (&checkReport{Decisions: []decisionReport{d}}).write(a.stdout, a.opts.output)
		if err == nil && d.Allowed {
			_, err = fmt.Fprintf(a.stdout, "\nID       %s\nEXPIRES  %s\n", res.ReservationId, formatSeconds(res.ExpiresAtMs))
		}
		if err == nil && res.PermitTtlMs > 0 {
			_, err = fmt.Fprintf(a.stdout, "PERMITS  held for %d ms\n", res.PermitTtlMs)
		}
	case d.Allowed:
		_, err = fmt.Fprintln(a.stdout, res.ReservationId)
	}
	if err == nil && !d.Allowed {
		return errNo
	}
	return err
}

// A renewalReport is the output of tkcoord renew.
type renewalReport struct {
	// TTLMs is 0 if the permits are lost.
	TTLMs   int64 `json:"ttl_ms"`
	Revoked bool  `json:"revoked"`
}

func newRenewCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:     "renew ID",
		GroupID: groupOther,
		Short:   "Extend the permits of a reservation",
		Long: `Extend the permits that tkcoord reserve has taken under concurrency limits, so
that they last for another 30 seconds. The reservation itself is not extended.

The exit code is 0 if the permits are still held. It is 3 if they have expired
or were revoked, and the work must then stop.`,
		Example:           `  tkcoord renew "$id"`,
		Args:              wantArgs(1, 1, "one ID"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			req := &tkcoordv1.RenewPermitsRequest{Id: args[0], TtlMs: reservedPermitTTL}
			res, err := callAcrossRestart(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.RenewPermitsResponse, error) {
					return tkcoordv1.NewChargesClient(conn).RenewPermits(ctx, req)
				})
			if err != nil {
				return err
			}
			return a.showRenewal(renewalReport{res.TtlMs, res.Revoked})
		},
	}
}

// showRenewal prints r, and returns errNo if the permits are lost.
func (a *cli) showRenewal(r renewalReport) (err error) {
	switch {
	case a.opts.output == formatJSON:
		err = writeJSON(a.stdout, r)
	case r.Revoked:
		_, err = fmt.Fprintln(a.stdout, "lost: an operator has revoked the permits")
	case r.TTLMs == 0:
		_, err = fmt.Fprintln(a.stdout, "lost: the reservation holds no permits")
	default:
		_, err = fmt.Fprintf(a.stdout, "held for %d ms\n", r.TTLMs)
	}
	if err == nil && r.TTLMs == 0 {
		return errNo
	}
	return err
}

func newSettleCommand(a *cli) *cobra.Command {
	return &cobra.Command{
		Use:     "settle ID COST...",
		GroupID: groupPolicies,
		Short:   "End a reservation with the real cost",
		Long: `End a reservation with the real cost of its request, which may be 0. A cost
below the estimate gives the difference back. A cost above it is charged in
full. The reservation's permits are released.

Give one cost for each policy of the reservation. A single cost stands for all
policies that were neither --final nor concurrency limits, if it is 0 or their
estimates were equal. The command may be repeated with the same costs.

For ten minutes after the reservation has expired, the command still corrects
the estimates under fixed windows. It prints what each policy was charged.`,
		Example: `  tkcoord settle "$id" 1250
  tkcoord settle "$id" 1 1250 1250`,
		Args:              wantArgs(2, -1, "ID and COST"),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &tkcoordv1.SettleRequest{Id: args[0]}
			for text := range strings.SplitSeq(strings.Join(args[1:], ","), ",") {
				cost, err := strconv.ParseInt(text, 10, 64)
				if err != nil || cost < 0 || cost > int64(escrow.MaxCredits) {
					return usagef("COST: got %q, want 0 to %d", text, escrow.MaxCredits)
				}
				req.Costs = append(req.Costs, cost)
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			res, err := callAcrossRestart(cmd.Context(), c, retrySafe,
				func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.SettleResponse, error) {
					return tkcoordv1.NewChargesClient(conn).Settle(ctx, req)
				})
			if err != nil {
				return err
			}
			return a.showSettlement(jsonv1.SettlementOf(res))
		},
	}
}

// showSettlement prints the response to a settlement or a cancellation.
func (a *cli) showSettlement(r jsonv1.Settlement) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	outcome := "settled"
	if r.Canceled {
		outcome = "canceled"
	}
	if r.Repeated {
		outcome = "already " + outcome
	}
	if r.Late {
		outcome += " after its expiry"
	}
	_, err := fmt.Fprintf(a.stdout, "%s: charged %s%s\n", outcome, strings.Trim(fmt.Sprint(r.Costs), "[]"),
		correctedPeriodText(r.CorrectedPeriodEndMs))
	return err
}
