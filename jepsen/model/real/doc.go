// Package real model-checks tkcoord's real code in small configurations. It explores every
// execution of a few nodes and a few clients, for a bounded time and with a bounded number of
// faults.
//
// # What is real
//
// Log entries are built by fsm.Batch and applied by fsm.Machine. So sessions, ledgers, windows, the
// caps on leases, recalls, slots, debits, clock steps, sweeps, snapshots and policy changes use the
// production code. Each node has a clock.Source that produces its timestamps, and that is driven by
// the same calls as in package transport. Edges spend credits from an escrow.Lease, with deadlines
// from clock.Rates.Usable. The bound ρ on clock drift is one quarter, so that a few ticks show the
// effect that 500 ppm have after hours.
//
// # What is modelled
//
// The network is a set of requests and responses. A message may arrive at any later time and in any
// order, may be duplicated up to Duplicates times in a run, or may be lost. Raft is modelled as a
// log that an elected node extends. A new leader has applied all committed entries, as the barrier
// ensures in production, and the entries that its predecessor had built but not committed are lost.
// Real time passes in ticks. In one tick each clock advances by either Beat·(1+ρ) or Beat·(1−ρ);
// the choice is part of the initial state. All other actions take no time, and any number of them
// may happen in any order between two ticks.
//
// # Engines
//
// An engine models one kind of client request, and each state has one engine. The engine's file
// describes its actions, its invariants, and the rules that can be disabled. The comment on the
// type engine explains how to add one.
//
// Leases: edges build requests and apply responses as the SDK does.
//
// Recalls: strict checks recall the credits of such edges, and each denial must be justified (G8).
//
// Keys: beside those edges and checks, an operator changes the key's limit, blocks it, tops it up,
// resets it and refunds units. Buckets: the operator does the same under a strategy without windows.
//
// Pending: edges lease the units of such a strategy, beside checks, reservations and resets. Every
// admission is replayed through a central limiter.
//
// Slots: a client requests one slot at a time. It relies on the slot for g·(ttl − 1 ms) on its own
// clock, counted from just before it sent the Admit or Heartbeat that succeeded. The millisecond is
// the resolution of timestamps. The client ignores a response that arrives after that time, a
// duplicate response, and a response to a request that it has abandoned.
//
// Units, tokens and pools: a strict check or a debit reserves nothing and carries no data that can
// become stale, so a delayed or duplicated request is equivalent to a new request at that time.
// These requests are therefore modelled as actions of the leader. They count as admitted at their
// log entry, whether or not a client receives the response.
//
// # Why the state space is finite
//
// Time ends after a fixed number of ticks, and the bounds in World apply to each execution. States
// that differ only in data that can no longer matter are merged (see normalise), and so are states
// that differ only by a permutation of processes (see Canonicalise). An entry is committed as soon
// as it is built, unless World.Pipeline is set. This omits no behaviour. Before an entry is
// committed, its only effect is that an election may lose it, which is equivalent to a request that
// never arrived; and responses may be delayed, and nodes may apply entries late, in any case.
// Configurations with a pipeline are explored as well.
//
// This package is not a stable API.
package real
