package bench

import (
	"context"
	"time"
)

// The rows of the report.
const (
	idleCluster = "tkcoord, idle"
	idleEtcd    = "etcd, idle"
)

// settleTime is how long new clusters are left alone before they count as idle.
const settleTime = 10 * time.Second

// idle measures the processor time of a cluster that has no callers, and that of etcd during the
// same interval. The kernel reports processor time in steps of 10 ms, so the interval is three times as
// long as all rounds of another measurement together.
func (c *Config) idle(ctx context.Context, r *Report) error {
	cl, err := startCluster(ctx, c, "idle")
	if err != nil {
		return err
	}
	defer cl.stop()
	etcd := new(etcdCluster) // Without processes, it uses no processor time.
	if c.Etcd == "" {
		r.Skipped = append(r.Skipped, noEtcd)
	} else {
		etcd, err = startEtcd(ctx, c)
		if err != nil {
			return err
		}
		defer etcd.stop()
	}
	interval := 3 * time.Duration(c.Rounds) * c.Duration
	c.logf("idle for %v", settleTime+interval)
	if err := pause(ctx, settleTime); err != nil {
		return err
	}
	ours, theirs := cl.cpu(), etcd.cpu()
	if err := pause(ctx, interval); err != nil {
		return err
	}
	ours, theirs = cl.cpu()-ours, etcd.cpu()-theirs
	row := func(name string, used time.Duration) Row {
		return Row{Name: name, Value: ms(used) / interval.Minutes(), Unit: "CPU-ms/min", Note: "all processes together"}
	}
	r.Rows = append(r.Rows, row(idleCluster, ours))
	if theirs > 0 {
		r.Rows = append(r.Rows, row(idleEtcd, theirs))
	}
	return nil
}
