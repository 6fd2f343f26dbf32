package guard

import (
	"cmp"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/preauth"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/methods"
)

// Limits bounds what clients can keep open at one node. Each bound is divided among the callers, of
// which one alone can take 80 %; see package bound. A field that is 0 selects its default.
type Limits struct {
	// Connections bounds the connections of known callers and of listeners without authentication, but not those of nodes and
	// operators; see account.go.
	Connections int
	// Streams bounds the open streams, except those that only nodes or operators may open. An idle
	// stream takes about 13 KB of memory.
	Streams int
	// MonitorStreams bounds the streams of Monitor.Watch, each of which adds work to every denial and
	// opens a stream to every other node.
	MonitorStreams int
	// Waiters bounds the calls whose response is being delayed until their turn comes, a ticket is served, leased
	// credits are recalled, or an audit record is written.
	Waiters int
	// Scans bounds the calls that scan the state or wait to do so, such as previews and lists of keys. The previews of
	// operators do not count. It must stay far below the 4096 calls that a follower can forward to the leader at a time.
	Scans int
	// RequestBytes bounds the memory of the calls that are arriving, waiting for admission or in progress, and of their unsent
	// responses.
	RequestBytes int

	// StrangerSlots bounds the memory of the connections that have not authenticated; see preauth.Config.Slots.
	StrangerSlots int
	// OpenFiles is the process's limit on open files, or 0 if that is unknown. It bounds the connections of strangers.
	OpenFiles int
}

// DefaultLimits returns the limits of a node.
func DefaultLimits() Limits {
	return Limits{
		Connections: 50_000, Streams: 50_000, MonitorStreams: 256, Waiters: 50_000, Scans: 256, RequestBytes: admission.DefaultMaxBytes,
		StrangerSlots: preauth.ClientSlots,
	}
}

// Pools has one pool for each bound in Limits. Use incoming.Occupy to take from one.
type Pools struct {
	MonitorStreams, Waiters, Scans     *capacity.Pool
	connections, streams, requestBytes *capacity.Pool
}

func newPools(m *capacity.Monitor, l Limits) Pools {
	d := DefaultLimits()
	return Pools{
		connections:    m.NewPool("connections", cmp.Or(l.Connections, d.Connections)),
		streams:        m.NewPool("streams", cmp.Or(l.Streams, d.Streams)),
		MonitorStreams: m.NewPool("monitor_streams", cmp.Or(l.MonitorStreams, d.MonitorStreams)),
		Waiters:        m.NewPool("waiters", cmp.Or(l.Waiters, d.Waiters)),
		Scans:          m.NewPool("scans", cmp.Or(l.Scans, d.Scans)),
		requestBytes:   m.NewPool("request_bytes", cmp.Or(l.RequestBytes, d.RequestBytes)),
	}
}

// isBoundedStream reports whether the streams of a method count against Limits.Streams. Those of nodes
// and operators do not, so that they work even if authentication is off and all callers are one.
// Uploads have a bound of their own.
func isBoundedStream(method string) bool {
	isPrivileged := methods.IsOnlyFor(method, access.Node) || methods.IsOnlyFor(method, access.Operator)
	return !isPrivileged && method != tkcoordv1.Upload_CallInChunks_FullMethodName
}
