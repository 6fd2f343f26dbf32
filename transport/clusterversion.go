package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/fsm"
)

// ErrOldVoter means that the cluster version cannot be raised, because a voter cannot read the new
// log format or did not respond. Nothing was changed.
var ErrOldVoter = errors.New("the cluster version was not raised")

// A ClusterVersionReport holds the cluster version and the newest log format that each voter can
// read.
type ClusterVersionReport struct {
	ClusterVersion fsm.Format
	Voters         []VoterFormat // sorted by node name
}

// A VoterFormat is the newest log format that a voter can read. If the voter did not respond, Err
// is the reason.
type VoterFormat struct {
	ID     string
	Newest fsm.Format
	Err    error
}

// Common returns the newest log format that all voters can read. It fails with ErrOldVoter if a
// voter did not respond.
func (r *ClusterVersionReport) Common() (fsm.Format, error) {
	newest := fsm.NewestFormat
	var unreachable []string
	for _, v := range r.Voters {
		if v.Err != nil {
			unreachable = append(unreachable, fmt.Sprintf("%s does not answer", v.ID))
			continue
		}
		newest = min(newest, v.Newest)
	}
	if len(unreachable) > 0 {
		return 0, fmt.Errorf("%w: %s", ErrOldVoter, strings.Join(unreachable, ", "))
	}
	return newest, nil
}

// checkAllRead returns ErrOldVoter unless every voter can read log format f.
func (r *ClusterVersionReport) checkAllRead(f fsm.Format) error {
	if _, err := r.Common(); err != nil {
		return err
	}
	var old []string
	for _, v := range r.Voters {
		if v.Newest < f {
			old = append(old, fmt.Sprintf("%s reads log formats up to %d: upgrade it", v.ID, v.Newest))
		}
	}
	if len(old) > 0 {
		return fmt.Errorf("%w: %s", ErrOldVoter, strings.Join(old, ", "))
	}
	return nil
}

// ClusterVersion returns the cluster version, and asks every voter for the newest log format that
// it can read. It fails with ErrNotLeader if this node is not the leader.
func (n *Node) ClusterVersion(ctx context.Context) (ClusterVersionReport, error) {
	if !n.leading.Load() {
		return ClusterVersionReport{}, ErrNotLeader
	}
	return n.collectVoterFormats(ctx), nil
}

// collectVoterFormats asks the other voters for the newest log format that they can read. It omits
// replaced servers.
func (n *Node) collectVoterFormats(ctx context.Context) ClusterVersionReport {
	_, others := n.voters()
	r := ClusterVersionReport{ClusterVersion: n.replica.ClusterVersion(), Voters: []VoterFormat{{ID: n.cfg.ID, Newest: fsm.NewestFormat}}}
	answers := queryVoters(ctx, others, func(ctx context.Context, m MemberStatus) (VoterFormat, error) {
		s, err := n.peers.Stats(ctx, m.GRPCAddress)
		return VoterFormat{m.ID, s.Newest, err}, nil
	})
	r.Voters = append(r.Voters, answers...)
	slices.SortFunc(r.Voters, func(a, b VoterFormat) int { return strings.Compare(a.ID, b.ID) })
	return r
}

// RaiseClusterVersion raises the cluster version to the log format to, or to the newest format that
// all voters can read if to is 0. The change cannot be undone, and releases that cannot read the
// format can no longer take part in the cluster. Nothing changes if the cluster version is already
// that high.
//
// It fails with ErrOldVoter if a voter cannot read the format or does not respond, and with
// ErrNotLeader if this node is not the leader. by identifies the caller for the audit record. If by
// is zero, no record is written.
func (n *Node) RaiseClusterVersion(ctx context.Context, to fsm.Format, by fsm.AuditNote) (ClusterVersionReport, error) {
	if !n.leading.Load() {
		return ClusterVersionReport{}, ErrNotLeader
	}
	var r ClusterVersionReport
	// NB: no server may become a voter between the check of the voters and the commit of the new
	// version.
	err := n.members.WithoutChanges(ctx, func() (err error) {
		r, err = n.ClusterVersion(ctx)
		if err != nil {
			return err
		}
		if to == 0 {
			to, err = r.Common()
			if err != nil {
				return err
			}
		}
		if to <= r.ClusterVersion {
			return nil
		}
		err = r.checkAllRead(to)
		if err != nil {
			return err
		}
		raise := fsm.Command(fsm.RaiseClusterVersion{})
		if by != (fsm.AuditNote{}) {
			by.Before, by.After = fmt.Sprint(r.ClusterVersion), fmt.Sprint(to)
			raise = &fsm.Audited{Command: raise, Note: by}
		}
		applied, err := n.proposer.proposeIn(ctx, to, raise)
		err = errors.Join(err, applied.Err)
		if err != nil {
			return fmt.Errorf("raise the cluster version to %d: %w", to, err)
		}
		n.log.Info("cluster version raised", "from", r.ClusterVersion, "to", to)
		r.ClusterVersion = to
		return nil
	})
	return r, err
}

// versionCheckInterval is how often the leader checks whether the cluster version can be raised.
const versionCheckInterval = time.Minute

// autoRaiseVersion raises the cluster version once all voters have been able to read a newer log
// format for NodeConfig.RaiseClusterVersionAfter. Until then, the upgrade can be rolled back. The
// wait restarts with each new leader.
func (n *Node) autoRaiseVersion(ctx context.Context) error {
	wait := n.cfg.RaiseClusterVersionAfter
	if wait <= 0 {
		<-ctx.Done()
		return nil
	}
	t := time.NewTicker(min(wait, versionCheckInterval))
	defer t.Stop()
	var since time.Time // since when all voters can read a newer format; zero if they cannot
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-t.C:
		}
		r, err := n.ClusterVersion(ctx)
		if err != nil {
			continue
		}
		common, err := r.Common()
		switch {
		case err != nil || common <= r.ClusterVersion:
			// An unreachable voter also restarts the wait, because it may return with an older release.
			since = time.Time{}
		case since.IsZero():
			since = time.Now()
			n.log.Info("all voters read a newer log format; the cluster version will be raised automatically", "cluster_version",
				r.ClusterVersion,
				"to", common, "after", wait)
		case time.Since(since) >= wait:
			if _, err := n.RaiseClusterVersion(ctx, common, fsm.AuditNote{}); err != nil && ctx.Err() == nil {
				n.log.Warn("cluster version not raised, will try again", "err", err)
			}
		}
	}
}

// markTooOld records that the cluster version is newer than any log format that this release can
// read, which makes this node stop serving. The node learns that from a handshake, because the
// other nodes refuse it, and its own log may not contain the entry that raised the version.
func (n *Node) markTooOld(version fsm.Format) {
	if n.unsupportedVersion.Swap(uint32(version)) != uint32(version) {
		n.log.Error("this node is too old for the cluster version: upgrade it", "cluster_version", version, "reads", fsm.NewestFormat)
	}
}
