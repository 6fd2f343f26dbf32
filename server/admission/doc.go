// Package admission decides which calls a node works on when it cannot serve all of them. Every
// call passes the node's [Gate] after its caller is known and before its request is decoded.
//
// The gate bounds the work in progress, so that a backlog builds up in the gate, where the node
// controls the order, and not in the Go scheduler's run queue, where Raft would wait behind it.
// Each [Priority] has its own queue, called a lane, with its own bound, so a call never waits
// behind calls of another priority. Within a lane, callers take turns by the weight of their calls.
// A caller whose calls keep waiting too long is shed: its excess calls fail with [ErrOverloaded].
// docs/decisions/admission.md gives the reasons.
//
// # Reading order
//
//  1. gate.go has the interface, and weight.go weighs requests.
//  2. lane.go shares a lane among callers, and flow.go, which has the state of one caller in one
//     lane, decides when to shed that caller.
//  3. control.go adapts the bounds to the scheduling delay.
//  4. grpc.go connects the gate to a gRPC server, and arrival.go bounds the calls whose request is late.
//  5. pace.go and conn.go slow down shed callers while the process runs out of processor time.
//
// This package is not a stable API.
package admission
