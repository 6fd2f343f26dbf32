// Package real explores the real code in small worlds: every run of a cluster of
// a few nodes and a few clients, for a while, with a bounded number of faults.
//
// # What is real
//
// Entries of the log are built by fsm.Batch and applied by fsm.Machine, so
// sessions, ledgers, windows, the share rule, slots, meters, steps, sweeps, snapshots
// and changes of the policy are the ones that run in production. Stamps come from one
// clock.Source for each node, which notes, leads, follows and is steered as in package
// transport. Edges spend from escrow.Lease, with deadlines from clock.Rates.Usable.
// The rates are those that the world has: ρ is a quarter, so that a few ticks are
// enough to see what 500 ppm do in hours.
//
// # What is modelled
//
// The network is a set of requests and answers. Each may arrive at any later
// time, before or after others, again while Duplicates lasts, or never. Raft is a
// log that some node is elected to extend: a node that is elected has applied
// everything committed, which is what its barrier waits for, and what its
// predecessor had sealed but not committed is lost. Real time passes in ticks. In one
// tick every clock advances by Beat·(1+ρ) or Beat·(1−ρ); which of them is part of the
// initial state. Everything else takes no time and may happen in any number and order
// between two ticks.
//
// # Engines
//
// What clients ask for is the business of engines, of which a state has one: its
// file says who does what, what must hold, and which rules can be broken. See engine
// for how to add one.
//
// Leases: edges follow the SDK in what they take from an answer and say in a request.
//
// Slots: a client asks for one at a time. It relies on it for g·(ttl − 1 ms) from
// before it sent the Admit or Heartbeat that was answered, on its own clock; the
// millisecond is the grain of stamps. What comes back later than that, twice, or
// after it gave up, it does not use.
//
// Units, tokens and pools: a strict check and a debit hold nothing back and say nothing that
// gets old, so one that is late or repeated is like one that is sent then. They are
// therefore actions of the leader, and count as admitted at their entry, whether or
// not somebody hears of it.
//
// # What makes it finite
//
// Time ends after some ticks, and the bounds in World hold for each run. States
// that differ only in what can no longer matter are taken for one, see normalise;
// exchanging processes changes nothing, see Canonicalise. An entry is committed as
// it is sealed unless World.Pipeline is set. That loses no run: until it is
// committed an entry influences nothing but whether an election loses it, which
// is the same as a request that never arrived; answers may be late and nodes may
// apply it late anyway. Worlds with a pipeline are explored as well.
package real
