package bench

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/tkcoord/tkcoord/internal/ports"
)

// OneNode is the name of the measurement of a standalone node. It is not part of the default run, whose
// clusters have several nodes, and it replaces only its own tables of the performance page.
const OneNode = "one-node"

// The rows of the report that show how long a restart keeps a standalone node from deciding.
const (
	afterStop       = "`SIGTERM`, small state"
	afterCrash      = "`SIGKILL`, small state"
	afterLoadedStop = "`SIGTERM`, after the load above"
)

// oneNode compares the checks of a standalone node with those of one Redis process that syncs each
// write, and measures the node's restarts before and after that load.
func (c *Config) oneNode(ctx context.Context, r *Report) error {
	if c.Redis == "" {
		r.Skipped = append(r.Skipped, "one node, which is compared with "+noRedis)
		return nil
	}
	single := *c
	single.Nodes, single.standalone = 1, true
	api, err := ports.Reserve() // The address must stay the same across restarts.
	if err != nil {
		return err
	}
	cl, err := startCluster(ctx, &single, OneNode, "--api="+api, "--insecure")
	if err != nil {
		return err
	}
	defer cl.stop()
	node := cl.Nodes[0]
	stop := func() error { return node.Stop(ctx) }
	measureRestarts := func(name string, end func() error) error {
		var pauses []time.Duration
		for range c.Kills {
			begin := time.Now()
			if err := errors.Join(end(), node.Start(), awaitDecision(ctx, api)); err != nil {
				return fmt.Errorf("%s: %w", name, err)
			}
			pauses = append(pauses, time.Since(begin))
			if _, err := node.AwaitReady(ctx); err != nil {
				return err
			}
		}
		r.Rows = append(r.Rows, outageRow(name, pauses))
		return nil
	}
	if err := errors.Join(measureRestarts(afterStop, stop), measureRestarts(afterCrash, node.Kill)); err != nil {
		return err
	}
	if err := single.compareWithSyncedRedis(ctx, cl, r); err != nil {
		return err
	}
	return measureRestarts(afterLoadedStop, stop)
}

// compareWithSyncedRedis lets the only node of cl and one Redis process take turns.
func (c *Config) compareWithSyncedRedis(ctx context.Context, cl *cluster, r *Report) error {
	var t contest
	defer t.close()
	g, err := startRedis(ctx, c, "redis", true)
	if err != nil {
		return err
	}
	t.onClose(g.stop)
	t.addTwice(syncedRedis, g.cpu, func(ctx context.Context, _ int, key string) error { return g.check(ctx, key) })
	if err := errors.Join(t.enterSDK(ctx, cl), t.enterUnary(cl, nil), t.enterHTTP(ctx, cl), t.enterHTTPBatches(ctx, cl)); err != nil {
		return err
	}
	return t.run(ctx, c, r)
}

// awaitDecision repeats a strict check at the HTTP API with the given address until it is allowed.
func awaitDecision(ctx context.Context, address string) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	for {
		undecided := checkOverHTTP(ctx, client, "http://"+address+"/v1/check", strictPolicy, "probe")
		if undecided == nil {
			return nil
		}
		if err := pause(ctx, 5*time.Millisecond); err != nil {
			return fmt.Errorf("no check was decided: %w: %w", undecided, err)
		}
	}
}
