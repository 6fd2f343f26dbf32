// Package queue keeps the charges that wait for their turns at the leader. A [Table] has one queue for
// each policy and key for which requests wait; docs/decisions/waiting.md has the design.
//
// The queues are not replicated. They only determine when the ordinary command of a request is
// proposed, so no limit depends on them.
//
// A waiting request reaches the table in two kinds of calls:
//
//   - An ordinary call returns at once. [Table.AnswerWithoutLog] answers it if the request must wait.
//     Otherwise the caller proposes it, and passes the outcome to [Table.RecordOutcome]. In both
//     cases, a denied request may get a place, which it keeps for a short time.
//   - A poll, [Table.Poll], keeps that place and blocks until the request's turn. [Table.Run] then
//     proposes the request through [Config.Propose].
//
// The package reaches its node only through [Config]. Package route connects it to the log, and
// takes the calls to the leader. Package decide has the steps at the node that has received the
// request.
//
// # Reading order
//
//  1. request.go defines a request, and table.go has the ways in which it joins and leaves the queues.
//  2. verdict.go predicts what the log would say to a request.
//  3. poll.go blocks a call until its turn, and turns.go chooses the turns.
//
// This package is not a stable API.
package queue
