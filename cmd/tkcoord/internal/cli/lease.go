package cli

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

// leaseFlags are the flags of tkcoord lease.
type leaseFlags struct {
	want, need    int64
	returnCredits bool
	hold          time.Duration
}

func newLeaseCommand(a *cli) *cobra.Command {
	var flags leaseFlags
	cmd := &cobra.Command{
		Use:     "lease POLICY KEY --want N",
		GroupID: groupPolicies,
		Short:   "Take a lease on a budget, as an edge would",
		Long: `Take a lease on a budget, as an edge would, and show what was granted.

The command acts as a new edge. Its credits count as spent in the current window
unless it returns them: immediately with --return, or later with --hold.
Under a strategy without fixed windows, such as gcra, they are charged when the
lease expires. --hold then renews the lease, and ends early if it is recalled.

When the budget is low, the grant may be smaller than --want, to leave credits
for other edges. The exit code is 3 if the grant is smaller than --need.`,
		Example: `  tkcoord lease api user-17 --want 100
  tkcoord lease api user-17 --want 100 --need 100 --return
  tkcoord lease api user-17 --want 100 --hold 10s`,
		Args:              wantArgs(2, 2, "POLICY and KEY"),
		ValidArgsFunction: a.completePolicies(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := flags.validate(cmd); err != nil {
				return err
			}
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			return a.lease(cmd.Context(), c, args[0], args[1], flags)
		},
	}
	cmd.Flags().Int64Var(&flags.want, "want", 0, "credits to request")
	cmd.Flags().Int64Var(&flags.need, "need", 1, "smallest useful grant, at most --want")
	cmd.Flags().BoolVar(&flags.returnCredits, "return", false, "return the credits immediately, or after --hold")
	cmd.Flags().DurationVar(&flags.hold, "hold", 0, "hold the credits for this long, then return them")
	return cmd
}

func (f leaseFlags) validate(cmd *cobra.Command) error {
	var errs []error
	switch {
	case !cmd.Flags().Changed("want"):
		errs = append(errs, errors.New("--want is missing: how many credits?"))
	case f.want < 1:
		errs = append(errs, fmt.Errorf("--want: got %d, want 1 or more", f.want))
	case f.need < 0 || f.need > f.want:
		errs = append(errs, fmt.Errorf("--need: got %d, want 0 to --want (%d)", f.need, f.want))
	}
	if f.hold < 0 {
		errs = append(errs, fmt.Errorf("--hold: got %v, want a duration that is not negative", f.hold))
	}
	if err := errors.Join(errs...); err != nil {
		return usageError{err}
	}
	return nil
}

// A tempEdge is the identity and session of an edge that lives for one command.
type tempEdge struct {
	id          string
	incarnation uint64
	session     uint64
	seq         uint64
}

func newTempEdge() *tempEdge {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	n := binary.LittleEndian.Uint64(b[:]) | 1
	return &tempEdge{id: fmt.Sprintf("tkcoord-%016x", n), incarnation: n}
}

// exchange sends an exchange with one lease request, and returns the response and the result of
// that request.
func (t *tempEdge) exchange(
	ctx context.Context, c *client, lease *tkcoordv1.LeaseRequest,
) (*tkcoordv1.ExchangeResponse, *tkcoordv1.LeaseResponse, error) {
	t.seq++
	req := &tkcoordv1.ExchangeRequest{
		EdgeId:        t.id,
		Incarnation:   t.incarnation,
		Session:       t.session,
		Seq:           t.seq,
		LeaseRequests: []*tkcoordv1.LeaseRequest{lease},
	}
	res, err := callCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.ExchangeResponse, error) {
			return tkcoordv1.NewEdgeClient(conn).Exchange(ctx, req)
		})
	if err != nil {
		return nil, nil, err
	}
	if n := len(res.LeaseResponses); n != 1 {
		return nil, nil, fmt.Errorf("the node sent %d responses to one lease request", n)
	}
	t.session = res.Session
	if p := res.LeaseResponses[0].Problem; p != nil {
		return nil, nil, problemError(p)
	}
	return res, res.LeaseResponses[0], nil
}

// problemError converts the cluster's rejection of a lease request into an error.
func problemError(p *tkcoordv1.Problem) error {
	err := errors.New(p.Message)
	if p.Reason == tkcoordv1.Reason_REASON_UNKNOWN_POLICY {
		return hint(err, "tkcoord policy get --counters lists the policies")
	}
	return err
}

// lease acquires a lease, prints it, and returns the credits if the flags say so. It returns errNo
// if fewer than f.need credits were granted.
func (a *cli) lease(ctx context.Context, c *client, policy, key string, f leaseFlags) error {
	edge := newTempEdge()
	// The size is explicit, so all of it is declared as needed, which exempts it from the caps on leases.
	res, reply, err := edge.exchange(ctx, c, &tkcoordv1.LeaseRequest{Policy: policy, Key: key, Need: f.want, Want: f.want})
	if err != nil {
		return err
	}
	r := newLeaseReport(edge, res, reply)
	r.Policy, r.Key, r.Need, r.Want = policy, key, f.need, f.want
	returnCredits := reply.Granted > 0 && (f.returnCredits || f.hold > 0)
	if a.opts.output != formatJSON {
		if err := r.write(a.stdout); err != nil {
			return err
		}
	}
	if returnCredits {
		after, err := holdAndReturn(ctx, c, edge, r, f.hold)
		if err != nil {
			return fmt.Errorf("return %d credits: %w", r.Granted, err)
		}
		r.Returned, r.LeftAfter = r.Granted, &after.Available
		if after.WindowStartMs != r.WindowStartMs {
			r.Returned = 0 // the window has ended, so no credits were returned
		}
	}
	switch {
	case a.opts.output == formatJSON:
		err = writeJSON(a.stdout, r)
	case returnCredits:
		t := table{minWidth: labelWidth}
		t.row("returned", fmt.Sprintf("%d, %d left", r.Returned, *r.LeftAfter))
		err = t.write(a.stdout)
	}
	if err == nil && r.Granted < r.Need {
		return errNo
	}
	return err
}

// holdAndReturn waits until d has passed or ctx is done, and then returns all granted credits to
// the cluster.
func holdAndReturn(ctx context.Context, c *client, edge *tempEdge, r *leaseReport, d time.Duration) (*tkcoordv1.LeaseResponse, error) {
	held, cancel := context.WithTimeout(ctx, d)
	defer cancel()
	for ttl := r.TTLMs; r.RefillMs > 0 && held.Err() == nil; {
		select {
		case <-held.Done():
			continue
		case <-time.After(time.Duration(ttl) * time.Millisecond / 4):
		}
		// Pending units that are not renewed are charged, and cannot be returned any more.
		_, reply, err := edge.exchange(held, c, &tkcoordv1.LeaseRequest{Policy: r.Policy, Key: r.Key, WindowStartMs: r.WindowStartMs})
		if err != nil || reply.TtlMs == 0 || reply.WindowStartMs != r.WindowStartMs {
			cancel() // If the error persists, the exchange that returns the credits reports it.
		}
		ttl = reply.GetTtlMs()
	}
	<-held.Done()
	_, reply, err := edge.exchange(context.WithoutCancel(ctx), c, &tkcoordv1.LeaseRequest{
		Policy: r.Policy, Key: r.Key, WindowStartMs: r.WindowStartMs, Returned: r.Granted,
	})
	return reply, err
}
