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

// maxJoinRetry bounds the delay between attempts to join while no other node responds.
const maxJoinRetry = 30 * time.Second

// keepJoined contacts absent seeds and lost nodes until ctx ends. It tries all of them at first, even
// if another node has already joined this one. While this node is alone, it goes on trying all of them,
// with exponential backoff. Otherwise it tries a random one about every Config.Rejoin.
func (g *Gossip) keepJoined(ctx context.Context) {
	retry := g.cfg.JoinRetry
	for first := true; ctx.Err() == nil; first = false {
		absent := g.absentAddresses(g.resolveSeeds(ctx))
		wait := g.cfg.Rejoin
		if first || g.alone() {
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

// waitToRejoin waits for d, or until this node loses its last peer. Meanwhile it contacts the
// addresses that are passed to JoinSoon.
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

// absentAddresses returns the addresses that are worth contacting: those of dead or refused nodes,
// that of the last name conflict, and the seeds. It omits this node's address, and the addresses of
// nodes that are present or have announced their shutdown.
func (g *Gossip) absentAddresses(seeds []string) []string {
	skip := map[string]bool{g.address: true}
	var lost []string
	g.mu.Lock()
	for _, a := range []string{g.nameConflict.address, g.foreignAddress} {
		if a != "" { // check whether the conflicting cluster still exists
			lost = append(lost, a)
		}
	}
	for _, r := range g.peers {
		if r.State == Dead || r.refused {
			lost = append(lost, r.Address)
		} else {
			skip[r.Address] = true // present, or left on purpose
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

// resolveSeeds returns the IP addresses and ports of the configured seeds. A seed that does not
// resolve is logged and skipped, because its machine may not exist yet.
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

// seedAddress splits a seed into host and port. The port defaults to this node's gossip port.
func (g *Gossip) seedAddress(seed string) (host, port string) {
	if host, port, err := net.SplitHostPort(seed); err == nil {
		return host, port
	}
	_, port, _ = net.SplitHostPort(g.address)
	return strings.Trim(seed, "[]"), port
}

// contact exchanges state with the nodes at addresses, one at a time. memberlist's Join cannot be
// interrupted, so when ctx ends, contact still waits for the current attempt.
func (g *Gossip) contact(ctx context.Context, addresses []string) {
	for _, a := range addresses {
		if ctx.Err() != nil {
			return
		}
		if _, err := g.list.Join([]string{a}); err != nil {
			var list interface{ WrappedErrors() []error }
			if errors.As(err, &list) {
				err = errors.Join(list.WrappedErrors()...) // drop the multierror's heading and bullets
			}
			args := []any{"address", a, "err", err}
			if strings.HasSuffix(err.Error(), "EOF") || strings.HasSuffix(err.Error(), "reset by peer") {
				args = append(args, "hint", "it closed the connection: do cluster name and secret key agree?")
			}
			g.limitedLog.Log(slog.LevelWarn, "join "+a, "gossip: node not reached, will try again", args...)
		}
	}
}
