package cli

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

func newDoctorRefusedCommand(a *cli, f *doctorFlags) *cobra.Command {
	return &cobra.Command{
		Use:   "refused",
		Short: "Show forbidden and invalid calls, and failed handshakes",
		Long: `Show the callers whose role did not permit a call, the applications whose
requests were invalid, the peers whose handshake failed on any listener, and
what to change.

Each node remembers them since it started, whereas 'tkcoord doctor' reports only
those of the last 10 minutes. A count of calls begins anew after such a pause. A
node with --roles warn records forbidden calls but still serves them. Switch to
--roles enforce once no legitimate caller is listed. The exit code is 3 if
anything is listed.`,
		Example:           "  tkcoord doctor refused\n  tkcoord doctor refused -o json | jq -r '.refused[].name'",
		Args:              wantArgs(0, 0, ""),
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, _ []string) error {
			c, err := a.connect(cmd)
			if err != nil {
				return err
			}
			defer c.Close()
			if f.json {
				a.opts.output = formatJSON
			}
			return a.refused(cmd.Context(), c)
		},
	}
}

// A refusedReport is the JSON output of tkcoord doctor refused.
type refusedReport struct {
	Refused []refusedCall `json:"refused"` // newest first
	Missing []string      `json:"missing"` // addresses of unreachable nodes
}

type refusedCall struct {
	Name    string `json:"name"` // empty for an anonymous caller
	Role    string `json:"role"`
	Address string `json:"address"`
	Method  string `json:"method"`
	Reason  string `json:"reason"`
	Calls   int64  `json:"calls"`
	LastMs  int64  `json:"last_ms"`
	Node    string `json:"node"`
	Passed  bool   `json:"allowed"` // the call was only counted, not rejected
	// Listener is set only for a failed handshake. Name is then not verified.
	Listener string `json:"listener"`
	// Cause is the reason for programs, such as UNKNOWN_POLICY, or why a handshake has failed.
	Cause string `json:"cause"`
}

func (a *cli) refused(ctx context.Context, c *client) error {
	results, err := statusOfAll(ctx, c)
	if err != nil {
		return err
	}
	r, err := refusedOfAll(ctx, c, results)
	if err != nil {
		return err
	}
	if err := a.showRefused(r); err != nil {
		return err
	}
	if len(r.Refused) > 0 {
		return errNo
	}
	return nil
}

// refusedOfAll collects the refusals and failed handshakes of all nodes that have reported their status.
func refusedOfAll(ctx context.Context, c *client, results []statusResult) (*refusedReport, error) {
	r := &refusedReport{Refused: []refusedCall{}, Missing: []string{}}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	seen := make(map[string]bool) // A node may have been queried at two addresses.
	for _, s := range results {
		if s.res == nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		l, err := c.connection(ctx, s.addr)
		if err != nil {
			r.Missing = append(r.Missing, s.addr)
			continue
		}
		res, err := tkcoordv1.NewAccessClient(l.conn).Refused(ctx, &tkcoordv1.RefusedRequest{})
		if err != nil {
			return nil, describeRPCError(err)
		}
		if node := s.res.ClusterId + "/" + res.NodeId; !seen[node] {
			seen[node] = true
			r.add(res)
		}
	}
	slices.SortStableFunc(r.Refused, func(a, b refusedCall) int { return cmp.Compare(b.LastMs, a.LastMs) })
	return r, nil
}

func (r *refusedReport) add(res *tkcoordv1.RefusedResponse) {
	for _, x := range res.Refusals {
		r.Refused = append(r.Refused, refusedCall{
			Name: x.Name, Role: x.Role, Address: x.Address, Method: x.Method, Reason: x.Reason, Calls: x.Calls, LastMs: x.LastMs,
			Node: res.NodeId, Passed: x.WasServed, Cause: x.Cause,
		})
	}
	for _, x := range res.Handshakes {
		r.Refused = append(r.Refused, refusedCall{
			Name: x.Name, Address: x.Address, Reason: x.Reason, Calls: x.Count, LastMs: x.LastMs, Node: res.NodeId,
			Listener: x.Listener, Cause: x.Cause,
		})
	}
}

// summary says who was refused, where and how often.
func (x *refusedCall) summary() string {
	if x.Listener != "" {
		return fmt.Sprintf("%s from %s at %s, %s on --%s",
			cmp.Or(x.Name, "a peer"), x.Address, x.Node, pluralize(x.Calls, "failed handshake"), x.Listener)
	}
	passed := ""
	if x.Passed {
		passed = ", let through"
	}
	calls := pluralize(x.Calls, "call")
	if x.isInvalid() {
		calls = pluralize(x.Calls, "invalid call") + " of " + methodLabel(x.Method)
	}
	return fmt.Sprintf("%s (%s) from %s at %s, %s%s",
		cmp.Or(x.Name, "anonymous"), cmp.Or(x.Role, "no role"), x.Address, x.Node, calls, passed)
}

// isInvalid reports whether x stands for invalid requests, as opposed to forbidden calls or failed handshakes.
func (x *refusedCall) isInvalid() bool {
	return x.Listener == "" && x.Cause != "" && x.Cause != reason.Forbidden
}

// methodLabel shortens the full name of a gRPC method, and leaves an HTTP operation such as "POST /v1/check" as it is.
func methodLabel(method string) string {
	if strings.HasPrefix(method, "/") {
		return path.Base(method)
	}
	return method
}

func (a *cli) showRefused(r *refusedReport) error {
	if a.opts.output == formatJSON {
		return writeJSON(a.stdout, r)
	}
	for _, addr := range r.Missing {
		if err := a.print("! %s does not answer: it may have refused others\n", addr); err != nil {
			return err
		}
	}
	if len(r.Refused) == 0 {
		return a.print("no calls were refused\n")
	}
	for _, x := range r.Refused { // NB: a table would not fit into 80 columns.
		err := a.print("%s%s", wrapText("", formatSeconds(x.LastMs)+"  "+oneLine(x.summary())), wrapText("    ", oneLine(x.Reason)))
		if err != nil {
			return err
		}
	}
	return nil
}
