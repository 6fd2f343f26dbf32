package check

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
	"github.com/tkcoord/tkcoord/policy"
)

// A run with regions has a Case for each cluster, with its log and the operations that it decided. So a
// forwarded call is judged against the log of the root. regions.go has the verdicts over all of them.

// InRegion begins the name of a nemesis that hits one region.
const InRegion = "region-"

// regionEdge is the prefix of the edge ID that a region has at the root. Like a node, a region
// records no history.
const regionEdge = nodeEdge + "region "

// A scope says what a checker is given of a run with regions.
type scope int

const (
	eachCluster scope = iota
	theRoot
	theWhole // the clients of all clusters, and the log of the root
)

// newTopologyCase is NewCase for a run with regions. logs has that of the root, and then those of m.Regions.
func newTopologyCase(m Meta, h history.History, logs []*raftlog.Log, f []Fault, lines []LogLine) *Case {
	ops := h.Ops()
	root := &Case{Meta: m, History: slices.Clone(h), Faults: f, Replayed: Replay(logs[0], m.Wall, ops...)}
	root.Name = "root"
	clusters := []*Case{root}
	for i, of := range m.Regions {
		r := &Case{Meta: of, Replayed: Replay(logs[i+1], m.Wall)}
		r.Phases, r.Wall = m.Phases, m.Wall
		maps.Copy(r.Replayed.Policies, root.Replayed.Policies)
		r.History = slices.DeleteFunc(slices.Clone(h), func(c *history.Client) bool { return !r.has(c.Client) })
		root.History = slices.DeleteFunc(root.History, func(c *history.Client) bool { return r.has(c.Client) })
		for _, fault := range f {
			if slices.ContainsFunc(fault.Targets, r.has) {
				fault.Nemesis = strings.TrimPrefix(fault.Nemesis, InRegion)
				r.Faults = append(r.Faults, fault)
			}
		}
		clusters = append(clusters, r)
	}
	for _, o := range ops {
		i := slices.IndexFunc(clusters, func(r *Case) bool { return r.has(o.Client) })
		here, there := false, true
		if i > 0 {
			here, there = root.decides(o)
		}
		if here {
			clusters[i].ops = append(clusters[i].ops, o)
		}
		if there {
			root.ops = append(root.ops, withRootsIDs(o))
		}
	}
	for _, c := range clusters {
		c.resolve()
	}
	return &Case{
		Meta:     m,
		History:  h,
		Replayed: root.Replayed,
		Faults:   f,
		Lines:    lines,
		ops:      ops,
		effectOf: root.effectOf,
		public:   root.public,
		clusters: clusters,
	}
}

// has reports whether a host or a client is of this region.
func (x *Case) has(name string) bool { return strings.HasPrefix(name, x.Name+"-") }

// decides says whose log may have an operation of a region's client. x is the root.
func (x *Case) decides(o *history.Op) (region, root bool) {
	if o.Kind != history.KindPublic {
		return true, false
	}
	of, method := x.Replayed.Policies[o.Public.Policy], o.Public.Method
	if !of.Serves(policy.Lease) || method != history.Check && method != history.CheckMany && method != history.Debit {
		return false, true
	}
	// The region decides if it has credits in escrow, and otherwise forwards the call.
	if o.Outcome != history.OK {
		return true, true
	}
	r, all := o.PublicReply, x.Replayed.Public
	if r.Local {
		return true, false
	}
	i, _ := slices.BinarySearchFunc(all, r.Index, func(e *publicEffect, index uint64) int { return cmp.Compare(e.index, index) })
	for root = x.Replayed.missing(r.Index); !root && i < len(all) && all[i].index == r.Index; i++ {
		root = all[i].now == r.Clock && commandSignature(all[i].cmd) == signatureOfCall(o.Public) && replyMatches(all[i], r)
	}
	return !root, root
}

// withRootsIDs takes from the lease ids of a call what a region has put before them.
func withRootsIDs(o *history.Op) *history.Op {
	const mark = "up."
	if o.Kind != history.KindPublic {
		return o
	}
	lists := [][]string{o.Public.Keys}
	if a := o.PublicReply; a != nil {
		a.Lease, lists = strings.TrimPrefix(a.Lease, mark), append(lists, a.Live, a.Reclaimed)
	}
	for _, ids := range lists {
		for i := range ids {
			ids[i] = strings.TrimPrefix(ids[i], mark)
		}
	}
	return o
}

// judgeTopology runs a checker on the clusters of its scope, and says of which one each finding is.
func (c Checker) judgeTopology(x *Case, all *problems) {
	for i, cluster := range x.clusters {
		if i > 0 && c.scope == theRoot {
			return
		}
		var p problems
		c.check(cluster, &p)
		for k := range p.list {
			p.list[k].Text = cluster.Name + ": " + p.list[k].Text
			if i > 0 {
				p.list[k].Index = 0 // a report shows entries of the root
			}
		}
		for k := range p.stats {
			p.stats[k].Name = cluster.Name + ": " + p.stats[k].Name
		}
		for k := range p.shortfalls {
			p.shortfalls[k] = cluster.Name + ": " + p.shortfalls[k]
		}
		all.take(p)
	}
}

// A windowEnd identifies a window by its end, as responses of the public contract do.
type windowEnd struct {
	history.Budget
	end clock.Millis
}

// recordWindowStart notes the start of a window that a cluster has received or sent. After a step of the clock two
// windows may have the same end: then it is 0.
func (s *ReplayedLog) recordWindowStart(policy, key string, w escrow.Window) {
	id := windowEnd{history.Budget{Policy: policy, Key: key}, w.End}
	if start, known := s.starts[id]; known && start != w.Start {
		w.Start = 0
	}
	s.starts[id] = w.Start
}
