package gateway

import (
	"context"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// retention is how long a policy must have been absent from all snapshots before it may be
	// deleted.
	retention = time.Hour
	// deletionInterval is the pause after each attempt to delete policies, and bounds that attempt.
	// The cluster visits all keys for it.
	deletionInterval = 10 * time.Minute
)

// expiredPolicies names the policies that have been absent for the retention time, as of one
// version of the cluster's policies.
type expiredPolicies struct {
	version uint64
	names   []string
}

// retireAbsentPolicies handles the policies that are not present in the latest snapshot. It deletes
// a Domain policy, which has rules but no counts, as soon as the controller has removed the domain,
// and otherwise after the retention time. It leaves the other policies to deleteExpiredPolicies.
func (s *syncer) retireAbsentPolicies(ctx context.Context, present map[string]bool) error {
	now, absentSince, sentDomains := time.Now(), map[string]time.Time{}, map[string]bool{}
	req := &tkcoordv1.ApplyPoliciesRequest{Message: "Envoy Gateway has no rules for these domains"}
	var expired []string
	for name, p := range s.current {
		isDomain := p.Kind == policy.Domain
		if present[name] {
			sentDomains[name] = isDomain
			continue
		}
		since, wasAbsent := s.absentSince[name]
		if !wasAbsent {
			since = now
		}
		absentSince[name] = since
		isExpired := now.Sub(since) >= retention
		if isDomain && (isExpired || s.sentDomains[name]) {
			req.Delete = append(req.Delete, name)
		} else if isExpired {
			expired = append(expired, name)
		}
	}
	s.absentSince = absentSince
	if err := s.changePolicies(ctx, req); err != nil {
		return err
	}
	s.sentDomains = sentDomains
	if len(expired) > 0 {
		select {
		case s.expired <- expiredPolicies{s.version, expired}:
		default: // A later round offers them again.
		}
	}
	return nil
}

// deleteExpiredPolicies deletes the policies that it receives, until ctx ends. It runs beside the
// rounds, which must not wait while the cluster visits its keys.
func (r *Relay) deleteExpiredPolicies(ctx context.Context, expired <-chan expiredPolicies) {
	for {
		select {
		case <-ctx.Done():
			return
		case e := <-expired:
			if err := r.deleteUnusedPolicies(ctx, e); err != nil && ctx.Err() == nil {
				r.cfg.Log.Warn("cannot delete the policies of removed rules yet", "err", err)
			}
			sleep(ctx, deletionInterval)
		}
	}
}

// deleteUnusedPolicies deletes those of the policies that have neither usage in a current window
// nor key records. The cluster decides that, so the relay's clock plays no part. A rule that has
// returned meanwhile has changed the version, so that nothing is deleted.
func (r *Relay) deleteUnusedPolicies(ctx context.Context, e expiredPolicies) error {
	ctx, cancel := context.WithTimeout(ctx, deletionInterval)
	defer cancel()
	preview, err := r.admin.PreviewPolicies(ctx, &tkcoordv1.PreviewPoliciesRequest{Delete: e.names})
	if err != nil {
		return err
	}
	isInUse := map[string]bool{}
	for _, effect := range preview.Effects {
		isInUse[effect.Policy] = isInUse[effect.Policy] || effect.NeedsConsent
	}
	unused := slices.DeleteFunc(e.names, func(name string) bool { return isInUse[name] })
	if len(unused) == 0 {
		return nil
	}
	res, err := r.admin.ApplyPolicies(ctx, &tkcoordv1.ApplyPoliciesRequest{
		Delete: unused, ExpectVersion: e.version, Message: "Envoy Gateway has had no rule for these policies for an hour",
	})
	if err == nil {
		r.cfg.Log.Info("policies of removed rules deleted", "version", res.Version, "deleted", len(unused))
	}
	return err
}
