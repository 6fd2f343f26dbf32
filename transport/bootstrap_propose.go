package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
)

// proposeBootstrap writes the staged fsm.Bootstrap command as the first command of a new cluster
// (step B5 in bootstrap.go). It does nothing if the cluster is already initialized.
func (n *Node) proposeBootstrap(ctx context.Context) error {
	initialized := false
	n.replica.Query(func(m *fsm.Machine) { initialized = m.ClusterID() != "" })
	if initialized {
		return nil
	}
	p := &n.bootstrap
	p.mu.Lock()
	g, format := p.staged, p.format
	if p.stagedAt != 0 { // add the time that has passed since the command was staged
		g.At += clock.Millis((n.cfg.Clocks.Monotonic() - p.stagedAt) / clock.NanosPerMilli)
	}
	p.mu.Unlock()
	if g.ClusterID == "" {
		return errors.New("this node has no staged bootstrap command: another of the initial voters must lead first")
	}
	applied, err := n.proposer.proposeIn(ctx, format, g)
	err = errors.Join(err, applied.Err)
	if err != nil && !errors.Is(err, fsm.ErrAlreadyInitialized) {
		return fmt.Errorf("first entry: %w", err)
	}
	n.cfg.consensusLog().Info("cluster initialized", "cluster", n.cfg.Cluster, "cluster_id", g.ClusterID,
		"clock", int64(n.replica.Clock()), "policies", len(g.Policies))
	return nil
}
