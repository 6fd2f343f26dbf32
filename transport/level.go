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

// ErrOldVoter: the level cannot be raised, since a voter does not read the format or
// did not answer. Nothing was changed.
var ErrOldVoter = errors.New("the level stays as it is")

// A ClusterVersionReport is what the leader knows about the level of its cluster.
type ClusterVersionReport struct {
	ClusterVersion fsm.Format
	Voters         []VoterFormat // by name
}

// A VoterFormat is the newest log format that a voter reads, or in Err why it
// is not known.
type VoterFormat struct {
	ID     string
	Newest fsm.Format
	Err    error
}

// Common returns the newest format that all voters read. It fails with ErrOldVoter if
// one did not answer.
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

// checkAllRead reports ErrOldVoter unless every voter reads a format.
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

// ClusterVersion asks every voter for the newest format that it reads. It fails with
// ErrNotLeader on a node that does not lead.
func (n *Node) ClusterVersion(ctx context.Context) (ClusterVersionReport, error) {
	if !n.leading.Load() {
		return ClusterVersionReport{}, ErrNotLeader
	}
	return n.collectVoterFormats(ctx), nil
}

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

// RaiseClusterVersion raises the level of the cluster to a format that every voter reads, 0 for
// the newest one. That cannot be undone, and older versions of the program can then
// take part no more. It fails with ErrOldVoter, and with ErrNotLeader on a node that
// does not lead. If the cluster has the level already, nothing changes.
//
// by is who asks for it, for the audit record; zero for nobody.
func (n *Node) RaiseClusterVersion(ctx context.Context, to fsm.Format, by fsm.AuditNote) (ClusterVersionReport, error) {
	if !n.leading.Load() {
		return ClusterVersionReport{}, ErrNotLeader
	}
	var r ClusterVersionReport
	// NB: no server may get a vote between the question and the answer of the log.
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
			return fmt.Errorf("raise the level to %d: %w", to, err)
		}
		n.log.Info("level raised", "from", r.ClusterVersion, "to", to)
		r.ClusterVersion = to
		return nil
	})
	return r, err
}

// versionCheckInterval is how often a leader looks whether the level can be raised.
const versionCheckInterval = time.Minute

// autoRaiseVersion raises the level once all voters have been able to read a newer format
// for RaiseClusterVersionAfter. Until then the upgrade can be undone. A new leader starts to
// wait anew.
func (n *Node) autoRaiseVersion(ctx context.Context) error {
	wait := n.cfg.RaiseClusterVersionAfter
	if wait <= 0 {
		<-ctx.Done()
		return nil
	}
	t := time.NewTicker(min(wait, versionCheckInterval))
	defer t.Stop()
	var since time.Time // all voters can be raised; zero while not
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
		case err != nil || common <= r.ClusterVersion: // a voter that is away may come back as an older version
			since = time.Time{}
		case since.IsZero():
			since = time.Now()
			n.log.Info("all voters read a newer log format; the level will be raised by itself", "level", r.ClusterVersion,
				"to", common, "after", wait)
		case time.Since(since) >= wait:
			if _, err := n.RaiseClusterVersion(ctx, common, fsm.AuditNote{}); err != nil && ctx.Err() == nil {
				n.log.Warn("level not raised, will try again", "err", err)
			}
		}
	}
}

// markTooOld notes that the cluster has a level that this version does not read.
// The other nodes refuse this one. Its own log may not have reached that level
// yet.
func (n *Node) markTooOld(version fsm.Format) {
	if n.unsupportedVersion.Swap(uint32(version)) != uint32(version) {
		n.log.Error("this node takes no part in the cluster any more: upgrade it", "level", version, "reads", fsm.NewestFormat)
	}
}
