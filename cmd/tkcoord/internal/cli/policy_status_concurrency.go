package cli

import (
	"context"
	"fmt"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"google.golang.org/grpc"
)

// fetchOccupancy returns the text and the JSON output of tkcoord policy status for a concurrency
// limit.
func fetchOccupancy(ctx context.Context, c *client, req *tkcoordv1.GetOccupancyRequest) (string, any, error) {
	res, err := scanCluster(ctx, c, retrySafe,
		func(ctx context.Context, conn grpc.ClientConnInterface) (*tkcoordv1.GetOccupancyResponse, error) {
			return tkcoordv1.NewAdminClient(conn).GetOccupancy(ctx, req)
		})
	if err != nil {
		return "", nil, err
	}
	return concurrencyText(req.Key, res), newConcurrencyUsageReport(req, res), nil
}

func concurrencyText(key string, res *tkcoordv1.GetOccupancyResponse) string {
	var b strings.Builder
	fmt.Fprintf(&b, "limit %d, %s\n", res.Limit, limitKindText(key, res))
	fmt.Fprintf(&b, "slots %d, permits %d, shares %d (%d in use, %d recalled), free %d\n",
		res.Slots, res.Permits, res.Shared, res.InUse, res.Recalled, max(0, res.Limit-res.Slots-res.Permits-res.Shared))
	fmt.Fprintf(&b, "%d waiting, %s, %d fenced so far\n", res.Waiting, pluralize(res.Edges, "edge"), res.Fenced)
	write := func(t *table, shown int, all int64) {
		if shown > 0 {
			b.WriteByte('\n')
			_ = t.write(&b) // a Builder does not fail
		}
		if more := all - int64(shown); more > 0 {
			fmt.Fprintf(&b, "and %d more, see --max-results\n", more)
		}
	}
	var shares, queue, slots table
	shares.row("EDGE", "SHARE", "IN USE", "WANTS", "RECALLED", "WAITING", "STATE")
	for _, s := range res.Shares {
		shares.row(shortName(s.Edge), s.Share, s.InUse, s.Want, s.Recalled, s.Waiting, shareState(s, res.Terms))
	}
	write(&shares, len(res.Shares), res.Edges)
	queue.row("CALLER", "PERMITS", "STATE")
	for _, t := range res.Queue {
		queue.row(shortName(t.Holder), t.N, ticketState(t))
	}
	write(&queue, len(res.Queue), res.Tickets)
	slots.row("CALLER", "SLOTS", "STATE")
	for _, t := range res.SlotHolders {
		slots.row(shortName(t.Holder), t.N, ticketState(t))
	}
	write(&slots, len(res.SlotHolders), res.Slots)
	return b.String()
}

func ticketState(t *tkcoordv1.Ticket) string {
	switch {
	case t.Token == 0:
		return "waits"
	case t.Revoked:
		return fmt.Sprintf("revoked, token %d, free in %.1fs", t.Token, float64(t.ExpiresInMs)/1000)
	}
	return fmt.Sprint("holds, token ", t.Token)
}

func limitKindText(key string, res *tkcoordv1.GetOccupancyResponse) string {
	switch t := res.GetTerms(); {
	case res.PerKey && key == "":
		return "per key: give a KEY after the policy"
	case t.GetMinLimit() == t.GetMaxLimit():
		return "fixed"
	case t.Estimator != nil && res.Edges > 0:
		return fmt.Sprintf("the %s of the edges' estimates, from %d to %d", t.Estimator.Aggregate, t.MinLimit, t.MaxLimit)
	default:
		return fmt.Sprintf("adaptive from %d to %d", t.MinLimit, t.MaxLimit)
	}
}

func shareState(s *tkcoordv1.EdgeShare, terms *tkcoordv1.ShareTerms) string {
	switch {
	case s.SilentMs > 2*terms.GetHeartbeatMs():
		return fmt.Sprintf("silent %.1fs", float64(s.SilentMs)/1000)
	case s.UsesPermits:
		return "queues"
	case s.Estimate > 0:
		return fmt.Sprint("estimate ", s.Estimate)
	}
	return "ok"
}

// shortName truncates a name to 22 characters. It keeps both ends, because the names of edges often
// differ only at one end.
func shortName(name string) string {
	if r := []rune(name); len(r) > 22 {
		return string(r[:15]) + "…" + string(r[len(r)-6:])
	}
	return name
}

// A concurrencyUsageReport is the JSON output of tkcoord policy status for a concurrency limit.
type concurrencyUsageReport struct {
	Policy   string            `json:"policy"`
	Key      string            `json:"key"`
	Limit    int64             `json:"limit"`
	Slots    int64             `json:"slots"`
	Permits  int64             `json:"permits"`
	Shared   int64             `json:"shared"`
	InUse    int64             `json:"in_use"`
	Recalled int64             `json:"recalled"`
	Waiting  int64             `json:"waiting"`
	Fenced   int64             `json:"fenced"`
	Edges    int64             `json:"edges"`
	Shares   []edgeShareReport `json:"shares"`
	Queue    []ticketReport    `json:"queue"`
	// SlotHolders lists the oldest of the Slots.
	SlotHolders []ticketReport `json:"slot_holders"`
}

type edgeShareReport struct {
	Edge        string `json:"edge"`
	Share       int64  `json:"share"`
	InUse       int64  `json:"in_use"`
	Want        int64  `json:"want"`
	Recalled    int64  `json:"recalled"`
	Waiting     int64  `json:"waiting"`
	Estimate    int64  `json:"estimate"`
	SilentMs    int64  `json:"silent_ms"`
	UsesPermits bool   `json:"uses_permits"`
}

type ticketReport struct {
	Holder      string `json:"holder"`
	N           int64  `json:"n"`
	Token       uint64 `json:"token"`
	ExpiresInMs int64  `json:"expires_in_ms"`
	Revoked     bool   `json:"revoked"`
}

func newTicketReport(t *tkcoordv1.Ticket) ticketReport {
	return ticketReport{t.GetHolder(), t.GetN(), t.GetToken(), t.GetExpiresInMs(), t.GetRevoked()}
}

func newConcurrencyUsageReport(req *tkcoordv1.GetOccupancyRequest, res *tkcoordv1.GetOccupancyResponse) concurrencyUsageReport {
	r := concurrencyUsageReport{
		Policy: req.Policy, Key: req.Key, Limit: res.Limit, Slots: res.Slots, Permits: res.Permits, Shared: res.Shared,
		InUse:    res.InUse,
		Recalled: res.Recalled, Waiting: res.Waiting, Fenced: res.Fenced, Edges: res.Edges, Shares: []edgeShareReport{},
		Queue: []ticketReport{}, SlotHolders: []ticketReport{},
	}
	for _, s := range res.Shares {
		r.Shares = append(r.Shares, edgeShareReport{
			s.Edge, s.Share, s.InUse, s.Want, s.Recalled, s.Waiting, s.Estimate, s.SilentMs, s.UsesPermits,
		})
	}
	for _, t := range res.Queue {
		r.Queue = append(r.Queue, newTicketReport(t))
	}
	for _, t := range res.SlotHolders {
		r.SlotHolders = append(r.SlotHolders, newTicketReport(t))
	}
	return r
}
