package hraft

import (
	"slices"

	"github.com/hashicorp/raft"
)

// FindServer returns the server with this id, and whether conf has one.
func FindServer(conf raft.Configuration, id raft.ServerID) (raft.Server, bool) {
	i := slices.IndexFunc(conf.Servers, func(s raft.Server) bool { return s.ID == id })
	if i < 0 {
		return raft.Server{}, false
	}
	return conf.Servers[i], true
}

// Voters returns the servers of conf that have a vote.
func Voters(conf raft.Configuration) []raft.Server {
	var v []raft.Server
	for _, s := range conf.Servers {
		if s.Suffrage == raft.Voter {
			v = append(v, s)
		}
	}
	return v
}

// Majority returns the size of the smallest majority of n voters.
func Majority(n int) int { return n/2 + 1 }
