package edge

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// KeyDenials has the recent denials of one key.
type KeyDenials struct {
	// Groups has up to 200 groups of the last seven days, newest first.
	Groups []DenialGroup
	// CompleteSince is the time up to which denials may be missing, because a node has restarted or has evicted them.
	CompleteSince time.Time
	// MissingNodes names the nodes that did not respond, and whose denials are missing.
	MissingNodes []string
}

// A DenialGroup counts denials that have the same policy, window and reason, and follow each other within a minute.
type DenialGroup struct {
	// Window names one of the policy's further windows. It is empty for the policy's own limit and for a block.
	Policy, Window string
	Reason         Reason
	Count          int64
	// First and Last are on the cluster's clock.
	First, Last time.Time
}

// Denials returns the recent denials of a key under all policies that the caller may use. It needs the role reader,
// support or operator. A request that was sent to another region is known only there.
func (k *Keys) Denials(ctx context.Context, key string) (KeyDenials, error) {
	req := &tkcoordv1.ListDenialsRequest{}
	req.Key, req.Shortened = k.sentKey(key)
	send := func(ctx context.Context) (*tkcoordv1.ListDenialsResponse, error) {
		return callService(ctx, k.nodes, req, tkcoordv1.NewKeysClient, tkcoordv1.KeysClient.ListDenials)
	}
	res, err := retryCall(ctx, k.cfg, max(k.cfg.AttemptTimeout, keyTimeout), send)
	d := KeyDenials{CompleteSince: timeOfMillis(res.GetCompleteSinceMs()), MissingNodes: res.GetMissingNodes()}
	for _, g := range res.GetDenials() {
		d.Groups = append(d.Groups, DenialGroup{
			Policy: g.Policy, Window: g.Window, Reason: Reason(g.Reason), Count: g.Count,
			First: timeOfMillis(g.FirstAtMs), Last: timeOfMillis(g.LastAtMs),
		})
	}
	return d, err
}
