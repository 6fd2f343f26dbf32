package service

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/transport"
)

// maxListedHolds is the number of policies that a status or an audit record names.
const maxListedHolds = 10

// currentHolds returns the recovery holds of the named policies, or of all if names is empty, as
// node knows them.
func currentHolds(node *transport.Node, names []string) []*tkcoordv1.RecoveryHold {
	var holds []fsm.HeldPolicy
	now := node.ClusterTime()
	node.Replica().Query(func(m *fsm.Machine) {
		now = max(now, m.Now())
		holds = m.Holds(now)
	})
	if len(names) > 0 && len(holds) > 0 {
		sorted := slices.Sorted(slices.Values(names))
		holds = slices.DeleteFunc(holds, func(h fsm.HeldPolicy) bool {
			_, named := slices.BinarySearch(sorted, h.Policy)
			return !named
		})
	}
	return wire.HoldsToProto(holds, now)
}

// longestHolds returns the maxListedHolds recovery holds that last longest, and the number of all holds.
func longestHolds(node *transport.Node) (_ []*tkcoordv1.RecoveryHold, count int64) {
	holds := currentHolds(node, nil)
	slices.SortStableFunc(holds, func(a, b *tkcoordv1.RecoveryHold) int { return compareHoldEnds(b, a) })
	return holds[:min(len(holds), maxListedHolds)], int64(len(holds))
}

// compareHoldEnds sorts recovery holds by their ends, and puts those without an end last.
func compareHoldEnds(a, b *tkcoordv1.RecoveryHold) int {
	return cmp.Compare(wire.HoldEnd(a.UntilMs), wire.HoldEnd(b.UntilMs))
}

// addHoldsToPolicies sets the fields of res that describe recovery holds. res may be nil. An
// earlier version of the policies has no holds.
func (a *Admin) addHoldsToPolicies(res *tkcoordv1.GetPoliciesResponse, req *tkcoordv1.GetPoliciesRequest) {
	if res == nil || req.Version != nil {
		return
	}
	res.Holds = currentHolds(a.node, req.Names)
	a.node.Replica().Query(func(m *fsm.Machine) { res.MayHold = m.Recovery().At != 0 && !m.Recovery().Reopened })
}

// ReopenPolicies ends recovery holds, and writes an audit record.
func (a *Admin) ReopenPolicies(ctx context.Context, req *tkcoordv1.ReopenPoliciesRequest) (*tkcoordv1.ReopenPoliciesResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.ReopenPolicies, func() (*tkcoordv1.ReopenPoliciesResponse, error) {
		cmd := fsm.Reopen{Policies: req.Names, All: req.All}
		if err := cmd.Validate(); err != nil {
			return nil, err
		}
		change := Change{Action: changeReopen, Target: "all policies"}
		if !req.All {
			change.Target = strings.Join(req.Names[:min(len(req.Names), maxListedHolds)], ", ")
		}
		if more := len(req.Names) - maxListedHolds; more > 0 {
			change.Target = fmt.Sprintf("%d policies: %s and %d more", len(req.Names), change.Target, more)
		}
		applied, err := a.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: a.audit.newNote(ctx, change)})
		if err := cmp.Or(err, applied.Err); err != nil {
			return nil, err
		}
		if err := a.awaitReopened(ctx); err != nil {
			return nil, err
		}
		return &tkcoordv1.ReopenPoliciesResponse{Holds: currentHolds(a.node, req.Names)}, nil
	})
}

// awaitReopened waits until the holds of all keys of the reopened policies have ended, which takes many entries if
// there are many keys. It returns errStillReopening if ctx ends, the leader changes or the node stops first.
func (a *Admin) awaitReopened(ctx context.Context) error {
	admission.Yield(ctx)
	leaderChanged := a.node.LeaderChanged()
	for {
		changed, isReopening := a.node.Replica().Changed(), false
		a.node.Replica().Query(func(m *fsm.Machine) { isReopening = m.IsReopening() })
		if !isReopening {
			return nil
		}
		select {
		case <-changed:
			continue
		case <-leaderChanged:
		case <-a.drain:
		case <-ctx.Done():
		}
		return errStillReopening
	}
}

// errStillReopening means that a Reopen has committed, but was not seen to reach all keys. A retry waits for that.
var errStillReopening = fmt.Errorf("%w: the policies are being reopened, and some keys may still be on hold", transport.ErrOutcomeUnknown)

// previewHolds returns the recovery holds that valid policies would have if they were applied now.
func (a *Admin) previewHolds(policies []policy.Policy) []*tkcoordv1.RecoveryHold {
	var holds []fsm.HeldPolicy
	now := a.node.ClusterTime()
	a.node.Replica().Query(func(m *fsm.Machine) {
		for i := range policies {
			if h := m.HoldAfterChange(policies[i], now); h.Until != 0 {
				holds = append(holds, fsm.HeldPolicy{Policy: policies[i].Name, Hold: h})
			}
		}
	})
	return wire.HoldsToProto(holds, now)
}

// holdLogInterval is the time after which a node repeats its warning about recovery holds.
const holdLogInterval = 10 * time.Minute

// logHolds warns while policies are on a recovery hold, and logs the end of the last hold, until
// ctx ends.
func logHolds(ctx context.Context, node *transport.Node, log *slog.Logger) {
	logged, repeatAt := 0, time.Time{} // logged is the number of policies in the last line.
	for {
		changed := node.Replica().Changed()
		holds := currentHolds(node, nil)
		var due <-chan time.Time
		if len(holds) > 0 {
			last := slices.MaxFunc(holds, compareHoldEnds)
			if len(holds) != logged || !time.Now().Before(repeatAt) {
				log.Warn("policies are on hold after a recovery, and deny requests: see tkcoord status and tkcoord policy reopen",
					"policies", len(holds), "longest", last.Policy, "until", health.FormatHoldEnd(last.UntilMs))
				repeatAt = time.Now().Add(holdLogInterval)
			}
			remaining := min(cmp.Or(last.RemainingMs, math.MaxInt64), holdLogInterval.Milliseconds())
			due = time.After(min(time.Until(repeatAt), time.Duration(remaining)*time.Millisecond+time.Second))
		} else if logged > 0 {
			log.Info("no policy is on hold any more")
		}
		logged = len(holds)
		select {
		case <-ctx.Done():
			return
		case <-changed:
		case <-due:
		}
	}
}
