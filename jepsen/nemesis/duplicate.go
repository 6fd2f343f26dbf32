package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// duplicates are nodes under a name that another one has, as when a machine is copied.
func duplicates() []Nemesis {
	return []Nemesis{{
		Name:        "duplicate-init",
		Description: "start an empty node under the name of one that runs, and found a cluster once more: of it, of the members, of both",
		Exclusive:   true, // if the node that has the name is down, its duplicate takes its place by right
		Start:       startDuplicate,
	}}
}

// startDuplicate has the duplicate run for a while. Stop asks what became of it.
func startDuplicate(ctx context.Context, c *host.Cluster, rng *rand.Rand) (Fault, error) {
	arrived, cancel := context.WithTimeout(ctx, replaceTime)
	defer cancel()
	if err := c.AwaitServing(arrived); err != nil { // another fault may just have ended
		return Fault{}, err
	}
	n := shuffled(c, rng)[0]
	status, err := n.Status(ctx)
	if err != nil {
		return Fault{}, err
	}
	duplicate, remove, err := n.Duplicate()
	if err != nil {
		return Fault{}, err
	}
	if err := duplicate.Start(); err != nil {
		return Fault{}, errors.Join(err, remove())
	}
	if _, err := duplicate.AwaitListening(arrived); err != nil {
		return Fault{}, errors.Join(err, remove())
	}
	wctx, unwatch := context.WithCancel(context.WithoutCancel(ctx))
	harm := make(chan error, 1)
	go func() { harm <- watchReady(wctx, c) }()
	return Fault{
		Targets: []string{n.Name()}, Detail: "duplicate at " + duplicate.GRPCAddr, Duration: between(rng, time.Second, 3*time.Second),
		Stop: func(ctx context.Context) error {
			err := errors.Join(refusesDuplicate(ctx, duplicate), bootstrapsNothing(ctx, c, duplicate, status.ClusterId))
			unwatch()
			return errors.Join(err, <-harm, remove())
		},
	}, nil
}

// watchReady returns what the first node says that is not ready any more, nil if all are
// until ctx ends. One that does not answer in time may just be slow.
func watchReady(ctx context.Context, c *host.Cluster) error {
	for {
		for _, n := range c.Nodes() {
			if err := n.Ready(ctx); errors.Is(err, host.ErrNotReady) {
				return fmt.Errorf("%w: beside a duplicate %w", ErrBroken, err)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// refusesDuplicate returns when the duplicate has said that its name is taken. It may first have to
// learn of the other one.
func refusesDuplicate(ctx context.Context, duplicate *host.Node) error {
	ctx, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	for {
		err := duplicate.Ready(ctx)
		switch {
		case err == nil:
			return fmt.Errorf("%w: %s is ready: two nodes of one name are in the cluster", ErrBroken, duplicate.Name())
		case strings.Contains(err.Error(), "another node named"):
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w: %s does not say that its name is taken: %w", ErrBroken, duplicate.Name(), err)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// bootstrapsNothing asks for another cluster in the ways in which it happens: somebody takes
// an empty node for a first one, or a script runs again.
func bootstrapsNothing(ctx context.Context, c *host.Cluster, duplicate *host.Node, id string) error {
	ctx, cancel := context.WithTimeout(ctx, listenTime)
	defer cancel()
	member := c.Nodes()[0]
	var errs []error
	for _, nodes := range [][]*host.Node{{duplicate}, {duplicate, member}} {
		if res, err := duplicate.Bootstrap(ctx, nodes...); err == nil {
			errs = append(errs, fmt.Errorf("%w: asked to bootstrap a cluster of %v, %s says that they are %s",
				ErrBroken, names(nodes), duplicate.Name(), res.ClusterId))
		}
	}
	// NB: no response proves nothing; that there is still one cluster, the log does.
	if res, err := member.Bootstrap(ctx, c.Nodes()...); err == nil && (!res.AlreadyBootstrapped || res.ClusterId != id) {
		errs = append(errs,
			fmt.Errorf("%w: asked again, %s bootstrapped %s, and the cluster is %s", ErrBroken, member.Name(), res.ClusterId, id))
	}
	return errors.Join(errs...)
}
