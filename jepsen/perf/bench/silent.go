package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

const (
	// maxLeaderStops bounds the trials with a silent leader, because each takes seconds.
	maxLeaderStops = 11
	// silentAttemptTimeout is the timeout of one write while the leader is silent. etcd does not
	// repeat a write that it has forwarded to a silent leader, so the caller has to.
	silentAttemptTimeout = 50 * time.Millisecond
	// rejoinTime is how long a resumed leader is given to become a follower.
	rejoinTime = time.Second
)

// silent stops the leader with SIGSTOP, and measures how long it takes until a write at another node
// succeeds. It does the same to etcd, in turns.
func (c *Config) silent(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "silent")
	if err != nil {
		return err
	}
	defer cl.stop()
	var etcd *etcdCluster
	if c.Etcd == "" {
		r.Skipped = append(r.Skipped, noEtcd)
	} else {
		etcd, err = startEtcd(ctx, c)
		if err != nil {
			return err
		}
		defer etcd.stop()
	}
	var ours, theirs []time.Duration
	prober := newEdgeState("prober", benchPolicy, []string{"probe"})
	for range min(c.Kills, maxLeaderStops) {
		leader, err := cl.leader(ctx)
		if err != nil {
			return err
		}
		follower := cl.Nodes[0]
		if follower == leader {
			follower = cl.Nodes[1]
		}
		took, err := timeWhilePaused(ctx, leader.Process, func(ctx context.Context) error {
			return prober.exchange(ctx, tkcoordv1.NewEdgeClient(follower.Conn))
		})
		if err != nil {
			return err
		}
		ours = append(ours, took)
		if etcd != nil {
			took, err = etcd.timeSilentLeader(ctx)
			if err != nil {
				return fmt.Errorf("etcd: %w", err)
			}
			theirs = append(theirs, took)
		}
	}
	r.Rows = append(r.Rows, outageRow(afterHang, ours))
	if etcd != nil {
		r.Rows = append(r.Rows, outageRow(etcdAfterHang, theirs))
	}
	return nil
}

// timeWhilePaused pauses leader after one write has succeeded, and returns the time until the next
// one does. It then resumes leader.
func timeWhilePaused(ctx context.Context, leader *host.Process, write func(context.Context) error) (time.Duration, error) {
	if err := writeWithRetry(ctx, write); err != nil {
		return 0, err
	}
	resume, err := leader.Pause()
	if err != nil {
		return 0, err
	}
	begin := time.Now()
	err = writeWithRetry(ctx, write)
	took := time.Since(begin)
	err = errors.Join(err, resume())
	time.Sleep(rejoinTime)
	return took, err
}

// writeWithRetry calls write until it succeeds, for at most startTimeout.
func writeWithRetry(ctx context.Context, write func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		attempt, stop := context.WithTimeout(ctx, silentAttemptTimeout)
		err := write(attempt)
		stop()
		if err == nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// timeSilentLeader pauses etcd's leader, and returns the time until a put at a follower succeeds.
func (e *etcdCluster) timeSilentLeader(ctx context.Context) (time.Duration, error) {
	isLeader, err := e.metric(ctx, "etcd_server_is_leader")
	if err != nil {
		return 0, err
	}
	leader := slices.Index(isLeader, 1)
	if leader < 0 {
		return 0, errors.New("no leader")
	}
	conn, err := dial(e.clients[(leader+1)%len(e.clients)])
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	return timeWhilePaused(ctx, e.nodes[leader], func(ctx context.Context) error { return put(ctx, conn, "probe", "") })
}
