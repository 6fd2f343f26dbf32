// Package ident formats and parses the strings by which nodes identify servers and clusters.
//
// A server id is "name/incarnation". A node that loses its disk keeps its name and certificate,
// and joins the cluster as a new server with another incarnation.
//
// A cluster identity is the cluster's id and, after a recovery, its generation:
// "c0ffee+1797531200000". A recovery makes a new cluster from the remaining data of a lost one. The
// new cluster keeps the id and gets a higher generation. Nodes of the old cluster that come back do
// not know that, and may even be a majority, so both clusters would grant the same budgets.
// Therefore only nodes with the same cluster identity exchange Raft traffic and gossip. If two
// identities differ only in the generation, the node with the lower one stops serving.
package ident

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/hashicorp/raft"
)

// NodeName returns the name of the node to which a server id belongs.
func NodeName(id raft.ServerID) string {
	name, _, _ := strings.Cut(string(id), "/")
	return name
}

const replacedPrefix = "replaced-by:"

// ReplacedAddress returns the address that marks a server in the Raft configuration as replaced by
// another server. The address cannot be dialled.
func ReplacedAddress(replacement raft.ServerID) raft.ServerAddress {
	return raft.ServerAddress(replacedPrefix + replacement)
}

// Replacement reports whether s has an address from [ReplacedAddress], and if so returns the id of
// the server that replaces s.
func Replacement(s raft.Server) (replacement raft.ServerID, replaced bool) {
	id, ok := strings.CutPrefix(string(s.Address), replacedPrefix)
	return raft.ServerID(id), ok
}

// Cluster returns the identity of a cluster. It returns "" if the cluster has no id yet.
func Cluster(id string, generation uint64) string {
	if id == "" || generation <= 1 {
		return id
	}
	return fmt.Sprintf("%s+%d", id, generation)
}

// SplitCluster returns the id and the generation in a cluster identity.
func SplitCluster(identity string) (id string, generation uint64) {
	id, text, _ := strings.Cut(identity, "+")
	generation, _ = strconv.ParseUint(text, 10, 64) // An identity without a generation has generation 1.
	return id, max(generation, 1)
}

// Supersedes reports whether the cluster identity a is a later generation of the cluster b.
func Supersedes(a, b string) bool {
	idA, generationA := SplitCluster(a)
	idB, generationB := SplitCluster(b)
	return idA != "" && idA == idB && generationA > generationB
}

// SupersededMessage tells the operator what to do with a server whose cluster was recovered without
// it. current is the identity of the recovered cluster.
func SupersededMessage(server raft.ServerID, current string) string {
	id, generation := SplitCluster(current)
	return fmt.Sprintf("cluster %s was recovered without %s, and has generation %d since: "+
		"stop node %s, clear its data directory and start it again, and it joins as a new server",
		id, server, generation, NodeName(server))
}
