// Package fsm is the replicated state machine of a cluster. It holds the policies and everything
// that is counted under them, and it defines the encoding of log entries and snapshots.
//
// [Machine.Apply] is a pure function of the state and one log entry. The package reads no clock,
// draws no random numbers and starts no goroutines, and the iteration order of a Go map never
// affects the state. The leader that proposes an entry puts the time and all random values into it.
// Equal logs therefore produce equal snapshots on every replica, and replicas compare their states
// by the hash of the snapshot, the digest.
//
// # Applying an entry
//
// The leader collects commands in a [Batch], which encodes them as one entry with one timestamp,
// its stamp. For each entry, Machine.Apply
//
//  1. advances the cluster clock to the stamp, unless the clock is already later;
//  2. removes the records with an exact expiry time, such as slots and tickets, that are due,
//     but only a bounded number of them; see machine_expiry.go;
//  3. executes each command in the engine that owns it, and fills in a [Result];
//  4. sweeps a few shards of the tables for records that no longer have an effect.
//
// A refused command is a normal Result. An entry that cannot be decoded halts the replica, because
// a replica that skipped it would diverge from the others.
//
// # Engines
//
// The [Machine] keeps the cluster's identity, settings and clock, the policies and the alarms, and
// it dispatches commands. The remaining state belongs to an engine. An engine is a struct that owns
// its tables, the state that it derives from them, and its scratch memory. Only the files with the
// engine's prefix use its fields, and machine_engines_calls_test.go lists which engine may call
// which. README.md has a table of the engines.
//
// Three more types have no state of their own, and combine the engines: a charging (charge_*) decides
// one [Charge], [Keys] has the operations on single keys, and a delegator (delegation_*) moves keys
// between the counters and their homes.
//
// The arithmetic is in the packages escrow, policy/strategy and concurrency. The engines store its
// values, decode commands, and ask for room in the state.
//
// Tables are copy-on-write (fsm/internal/cow). [Machine.Freeze] therefore returns a [View] in
// constant time, and another goroutine can write a snapshot from it while entries are applied.
// Derived state, such as a queue of expiry times, is in no snapshot and is rebuilt after [Restore].
//
// # Reading order
//
//  1. machine.go has the state and Apply. machine_engines.go lists the engines, their tables and
//     their commands, and machine_tables.go says how a table is described to the machine.
//  2. machine_command.go, codec.go and machine_result.go define commands, their encoding and their
//     results. codec.go also explains how to add a field, and codec_format.go how the encoding may
//     change between releases.
//  3. policy_state.go and policy_change.go hold the policies. policy_keys.go ties records to them.
//  4. The life of a lease is in ledger_exchange.go (the request of an edge), session_engine.go (its
//     session), ledger_settle.go and ledger_source.go (the grant), ledger_recall.go and
//     ledger_revoke.go. ledger_shared.go lets several policies share one count.
//  5. charge.go defines the one command that decides a request directly, without a lease, and
//     charge_stages.go decides it. charge_part.go has the working state of one of its parts, and
//     charge_counter.go the interface of the engines that count.
//     keys_record.go declares a key's record, keys_limit.go says which limit a key has, and
//     keys_view.go describes a key. idempotency_reply.go stores a decision for a repeated request.
//  6. The other engines can be read in any order, each from its *_engine.go file. Read the region
//     engine, the delegation engine and the home engine last, because they build on the others.
//  7. machine_expiry.go, machine_view.go, machine_invariants.go, snapshot*.go and recover*.go work
//     on the whole state.
//
// machine_journal.go derives the lines of the journal, which is not part of the state.
//
// The files modelcheck_*.go serve only the model checker. The transcripts in testdata show
// commands with their results, and are a good way to see an engine work.
//
// # Adding a kind of policy
//
// Declare the kind, its block in the policy file and the operations that it serves in package policy.
// If no engine can count it, add one:
//
//  1. In NAME_engine.go, declare the engine, its records and a tableSpec for each table. Estimate
//     the size of each record in bounds_sizes.go.
//  2. Assign a number to each of its commands in machine_command.go, and to each record type in
//     machine_tables.go.
//  3. In machine_engines.go, add the engine, its tables and its commands to the lists, and call it
//     from the functions that concern it. If it serves a [Charge], implement counter in
//     charge_counter.go.
//  4. If holders can keep its credits or slots, add a case to holdEnd in recover_hold.go, so that a
//     recovered cluster waits for them.
//  5. Add its prefix to machine_engines_test.go and README.md, its calls to
//     machine_engines_calls_test.go, and a transcript to testdata.
//
// New commands and records need a new log format; see [Format].
//
// This package is not a stable API.
package fsm
