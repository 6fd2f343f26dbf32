package cli

import (
	"cmp"
	"fmt"
	"math"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

func newReservationCommand(a *cli) *cobra.Command {
	cmd := newGroupCommand("reservation", "List and cancel reservations", newReservationListCommand(a), newReservationCancelCommand(a))
	cmd.Long = `List and cancel the reservations that applications have not settled, for example
after a gateway has crashed. Both commands need the role support or operator,
and must be sent to the cluster that owns the policy.`
	cmd.Example = `  tkcoord key reservation list tokens ann
  tkcoord key reservation cancel "$id"`
	return cmd
}

func newReservationListCommand(a *cli) *cobra.Command {
	var limit int
	cmd := &cobra.Command{
		Use:   "list POLICY [KEY]",
		Short: "List the reservations under a policy, or those of one key",
		Long: `List the open reservations that have an estimate under a policy, oldest first.
Under fixed windows, the list also has those that have expired in the last ten
minutes, as long as their window lasts. They can still be settled or canceled.`,
		Example: `  tkcoord key reservation list tokens
  tkcoord key reservation list tokens ann -o json`,
		Args: wantArgs(1, 2, "POLICY and at most one KEY"),
	}
	cmd.Flags().IntVar(&limit, "limit", 0, "list at most this `number` of reservations (default all)")
	return a.withKeySession(cmd, true, func(s *keySession, args []string) error {
		if cmd.Flags().Changed("limit") && limit < 1 {
			return usagef("--limit: got %d, want at least 1", limit)
		}
		req := &tkcoordv1.ListReservationsRequest{Policy: s.policy, Shortened: s.shortened}
		if len(args) > 0 {
			req.Key = new(s.sentKey(args[0]))
		}
		all, err := s.fetchReservations(req, cmp.Or(limit, math.MaxInt))
		if err != nil {
			return err
		}
		return a.showReservations(all)
	})
}

// fetchReservations returns the first limit reservations that req selects.
func (s *keySession) fetchReservations(req *tkcoordv1.ListReservationsRequest, limit int) ([]jsonv1.ReservationStatus, error) {
	all := []jsonv1.ReservationStatus{}
	for {
		req.PageSize = int32(min(limit-len(all), fsm.MaxListedReservations))
		res, err := callKeysPatiently(s, retrySafe, req, tkcoordv1.KeysClient.ListReservations)
		if err != nil {
			return nil, err
		}
		all, req.PageToken = append(all, jsonv1.ReservationPageOf(res).Reservations...), res.NextPageToken
		if req.PageToken == "" || len(all) >= limit {
			return all, nil
		}
	}
}

// showReservations prints a list of reservations. The table has a row for each estimate.
func (a *cli) showReservations(all []jsonv1.ReservationStatus) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, jsonv1.ReservationPage{Reservations: all})
	}
	var t table
	t.row("ID", "KEY", "ESTIMATE", "STATE", "EXPIRES", "CALLER")
	for _, r := range all {
		state := "open"
		if r.Expired {
			state = "expired"
		}
		for _, x := range r.Estimates {
			t.row(r.ID, x.Key, fmt.Sprint(x.Cost), state, formatSeconds(r.ExpiresAtMs), r.Caller)
		}
	}
	return t.write(a.stdout)
}

func newReservationCancelCommand(a *cli) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cancel ID",
		Short: "Give back the estimates of a reservation",
		Long: `Give back the estimates of a reservation under all of its policies, and print
what each part stays charged. Final parts are not given back. The cancellation
is written to the audit log, and may be repeated.

A later settlement by the application changes no count, so the real cost of a
request that is still running is never charged. The reservation's permits can no
longer be renewed, and stay held until they expire or are released.`,
		Example:           `  tkcoord key reservation cancel "$id"`,
		Args:              wantArgs(1, 1, "one ID"),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	return a.withKeySession(cmd, false, func(s *keySession, _ []string) error {
		req := &tkcoordv1.CancelReservationRequest{Id: cmd.Flags().Arg(0)}
		res, err := callKeys(s, retrySafe, req, tkcoordv1.KeysClient.CancelReservation)
		if err != nil {
			return err
		}
		return a.showSettlement(jsonv1.SettlementOf(res.Settlement))
	})
}
