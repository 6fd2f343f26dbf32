package main

import (
	"context"
	"errors"
	"slices"

	"github.com/tkcoord/tkcoord/jepsen/host/local"
)

// secret is the Monitor secret of all nodes, and the Fleet secret of the secured node. The other
// nodes serve Fleet to any caller on the same machine. While the secured node is the leader, it
// also requires the secret in the requests that they forward.
const secret = "open sesame"

// The cluster has nodeCount nodes, and the one with the index securedIndex is named securedName.
const (
	nodeCount    = 3
	securedIndex = 2
	securedName  = "n3"
)

// startCluster starts the nodes and makes the secured node the leader.
func startCluster(ctx context.Context, binary, dir string) (*local.Cluster, error) {
	c, err := local.Start(ctx, local.Config{
		Binary: binary, Dir: dir, Name: "interop", Nodes: nodeCount, Policies: "interop/policies.yaml", NodeSettings: secretSettings,
	})
	if err != nil {
		return nil, err
	}
	if err := c.Run(ctx, "operator", "member", "transfer", securedName); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return c, nil
}

// secretSettings gives a node its secrets in the environment, because they do not belong on a
// command line.
func secretSettings(name string) (flags, env []string) {
	fleet := ""
	if name == securedName {
		fleet = secret
	}
	return nil, []string{
		"TKCOORD_MONITOR_SECRET=" + secret, "TKCOORD_FLEET_SECRET=" + fleet, "THROTTLEKIT_MONITOR_SECRET=", "THROTTLEKIT_FLEET_SECRET=",
	}
}

// rotate returns the addresses in their order, beginning with the one at index first modulo their
// number.
func rotate(addresses []string, first int) []string {
	first %= len(addresses)
	return slices.Concat(addresses[first:], addresses[:first])
}
