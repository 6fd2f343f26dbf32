package gossip

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"time"
)

// maxJoinRetry bounds the wait between attempts while nobody answers.
const maxJoinRetry = 30 * time.Second

// keepJoined contacts seeds and lost nodes until ctx ends: all of them, soon
// and then less often, while this node is alone; otherwise one, now and then.
func (g *Gossip) keepJoined(ctx context.Context) {
	retry := g.cfg.JoinRetry
	for ctx.Err() == nil {
		absent := g.absentAddresses(g.resolveSeeds(ctx))
		wait := g.cfg.Rejoin
		if g.alone() {
			g.contact(ctx, absent)
			wait, retry = retry, min(2*retry, maxJoinRetry)
		} else if len(absent) > 0 {
			i := rand.IntN(len(absent))
			g.contact(ctx, absent[i:i+1])
		}
		if !g.alone() {
			wait, retry = g.cfg.Rejoin, g.cfg.JoinRetry
		}
		g.waitToRejoin(ctx, wait/2+rand.N(wait/2+1))
	}
}

// waitToRejoin returns after d, or as soon as a node that had company has lost it. Meanwhile
// it looks for those that it is told to meet.
func (g *Gossip) waitToRejoin(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	hadPeers := !g.alone()
	for {
		changed := g.Changed()
		if hadPeers && g.alone() {
			return
		}
		hadPeers = hadPeers || !g.alone()
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			return
		case addresses := <-g.joinRequests:
			g.contact(ctx, g.absentAddresses(addresses))
		case <-changed:
		}
	}
}

// alone reports whether no other node of the cluster is present.
func (g *Gossip) alone() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, r := range g.peers {
		if r.Present() && !r.refused {
			return false
		}
	}
	return true
}

// absentAddresses returns the addresses of seeds and of known nodes that are not present.
func (g *Gossip) absentAddresses(seeds []string) []string {
	skip := map[string]bool{g.address: true}
	var lost []string
	g.mu.Lock()
	if g.nameConflict.address != "" { // to see whether it is still there
		lost = append(lost, g.nameConflict.address)
	}
	for _, r := range g.peers {
		if r.State == Dead || r.refused {
			lost = append(lost, r.Address)
		} else {
			skip[r.Address] = true // those that left do not want to be found
		}
	}
	g.mu.Unlock()
	var absent []string
	for _, a := range append(seeds, lost...) {
		if !skip[a] {
			skip[a] = true
			absent = append(absent, a)
		}
	}
	return absent
}

// resolveSeeds resolves the configured seeds. One that cannot be may be a machine that does
// not exist yet.
func (g *Gossip) resolveSeeds(ctx context.Context) (found []string) {
	for _, seed := range g.cfg.Join {
		host, port := g.seedAddress(seed)
		ips, err := net.DefaultResolver.LookupHost(ctx, host)
		if err != nil {
			g.limitedLog.Log(slog.LevelWarn, "seed "+seed, "gossip: seed not resolved, will try again", "seed", seed, "err", err)
		}
		for _, ip := range ips {
			found = append(found, net.JoinHostPort(ip, port))
		}
	}
	return found
}

// seedAddress splits a seed. One without a port has this node's own.
func (g *Gossip) seedAddress(seed string) (host, port string) {
	if host, port, err := net.SplitHostPort(seed); err == nil {
		return host, port
	}
	_, port, _ = net.SplitHostPort(g.address)
	return strings.Trim(seed, "[]"), port
}

// contact exchanges state with nodes, one after the other: memberlist cannot be
// interrupted, so an end of ctx waits for one of them.
func (g *Gossip) contact(ctx context.Context, addresses []string) {
	for _, a := range addresses {
		if ctx.Err() != nil {
			return
		}
		if _, err := g.list.Join([]string{a}); err != nil {
			var list interface{ WrappedErrors() []error }
			if errors.As(err, &list) {
				err = errors.Join(list.WrappedErrors()...) // one, without the list's heading and bullets
			}
			args := []any{"address", a, "err", err}
			if strings.HasSuffix(err.Error(), "EOF") || strings.HasSuffix(err.Error(), "reset by peer") {
				args = append(args, "hint", "it hung up: do cluster name and secret key agree?")
			}
			g.limitedLog.Log(slog.LevelWarn, "join "+a, "gossip: node not reached, will try again", args...)
		}
	}
}
