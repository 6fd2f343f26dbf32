// Package netfault carries the traffic of a test cluster and injects network faults into it. A
// Table defines the faults of each flow, and two implementations apply the Table:
//
//   - A Switch forwards packets between hosts that are network namespaces. It needs root, and can
//     apply every kind of fault to a packet.
//   - Relays copy the connections and datagrams of hosts on the loopback interface, and do not need
//     root. They can block a connection in one direction, delay it and limit its bandwidth. They can
//     drop, duplicate and reorder datagrams, but not the bytes of a connection.
//
// Neither implementation changes any network configuration that it did not create.
//
// This package is not a stable API.
package netfault

import "time"

// Class is the kind of traffic in a flow. It is determined by the port at either end.
type Class uint8

const (
	Other  Class = iota
	Raft         // log and votes
	Calls        // gRPC: edges, forwarding, operators
	Gossip       // memberlist, UDP and TCP
)

func (c Class) String() string { return [...]string{"other", "raft", "calls", "gossip"}[c] }

// Ports maps ports to classes. A port that is not listed has the class Other.
type Ports map[uint16]Class

// Classify returns the class of traffic between two ports.
func (p Ports) Classify(a, b uint16) Class {
	if c := p[a]; c != Other {
		return c
	}
	return p[b]
}

// A Flow is the traffic of one class in one direction between two hosts. Responses belong to the
// flow in the opposite direction.
type Flow struct {
	From, To string // names of hosts
	Class    Class
}

// An Effect describes the faults of a flow. The zero value is a link without faults.
type Effect struct {
	// Cut makes everything vanish, as in a black hole: nobody is told.
	Cut bool
	// Delay is added to each packet, and between 0 and Jitter more. Packets
	// overtake each other when Jitter is longer than the gap between them.
	Delay, Jitter time.Duration
	// Loss, Duplicate and Reorder are probabilities per packet. A packet to be
	// reordered is held back for Behind, while those after it pass.
	Loss, Duplicate, Reorder float64
	Behind                   time.Duration
	// BytesPerSecond is the capacity of the flow, 0 for unlimited. What does
	// not fit waits, and beyond the queue's bound packets are lost.
	BytesPerSecond int64
}

// With returns what happens to a flow under both effects.
func (e Effect) With(o Effect) Effect {
	either := func(p, q float64) float64 { return 1 - (1-p)*(1-q) }
	r := Effect{
		Cut:            e.Cut || o.Cut,
		Delay:          e.Delay + o.Delay,
		Jitter:         e.Jitter + o.Jitter,
		Loss:           either(e.Loss, o.Loss),
		Duplicate:      either(e.Duplicate, o.Duplicate),
		Reorder:        either(e.Reorder, o.Reorder),
		Behind:         max(e.Behind, o.Behind),
		BytesPerSecond: max(e.BytesPerSecond, o.BytesPerSecond),
	}
	if e.BytesPerSecond > 0 && o.BytesPerSecond > 0 {
		r.BytesPerSecond = min(e.BytesPerSecond, o.BytesPerSecond)
	}
	return r
}
