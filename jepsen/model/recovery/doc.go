// Package recovery model-checks disaster recovery: a cluster is lost and is recreated from an older
// state, while its edges keep running.
//
// The state machine, its recovery, and the way in which an edge validates responses and holds and
// spends credits are the real code: fsm.Machine, escrow.Holder and escrow.Lease. Edges request
// credits from one budget. Requests and responses may be lost, delayed or duplicated, also across
// the recovery. The older state may be any state that the cluster had, so it may or may not contain
// the budget. The recovered cluster's clock may start ahead of or behind the lost cluster's clock.
// After the recovery, a node that was left out still runs the lost cluster, and responds to edges
// that have already seen the recovered one.
//
// All clocks run at the same rate. Package real covers clock drift.
//
// This package is not a stable API.
package recovery
