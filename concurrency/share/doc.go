// Package share divides one concurrency limit among many holders. Each holder counts its own
// requests in flight against its share, without contacting the limit's owner. Slots, which the
// owner grants individually, count against the same limit.
//
// The owner keeps a Pool, and each holder keeps a Holding. A holder periodically sends a Report,
// and the owner responds with a Share. The owner may also push a Share at any time. Reports,
// responses and pushes may be lost, delayed, duplicated and reordered.
//
// The package guarantees that the requests in flight under slots and shares never exceed the limit,
// except for requests that were admitted before the limit was lowered. The guarantee rests on these
// rules:
//
//   - For each holder, the owner counts the highest share that the holder may still apply, or the
//     holder's reported in-flight count if that is higher. The sum of these counts and the slots is
//     the outstanding capacity. New slots and shares are granted only while it stays within the
//     limit.
//   - A share is lowered in three steps: the owner sends the lower share, the holder applies and
//     acknowledges it, and only then does the owner grant the freed capacity to others.
//   - Each change of a share has a generation that is never reused. A holder applies only newer
//     generations, and the owner accepts only the newest one as an acknowledgement.
//   - A holder that receives no response stops before the owner expires it. The holder measures the
//     TTL from before it sent its report. A push changes a share but never extends its lifetime.
//
// The guarantee does not depend on how the limit is divided, which balance.go implements.
// docs/decisions/concurrency.md has the reasons for the design. The types in this package read no
// clock and use no locks.
//
// This package is not a stable API.
package share
