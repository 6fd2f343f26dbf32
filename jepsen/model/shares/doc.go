// Package shares model-checks how one concurrency limit is divided between edges, which count their
// own requests in flight, and slots, which the limit's owner grants.
//
// The rules are the real code of package share: a Pool at the owner, and a Holding at each edge.
// Reports, responses and pushed updates may be lost, delayed, duplicated and reordered. Time
// passes, the owner's clock may lag after a failover or may step, and holders that stop reporting
// expire. Sessions end, policies are deleted and recreated, and the owner may be recovered from an
// older state.
//
// An edge may report at any time and may request any amount, so the model covers more behaviours
// than the SDK has.
//
// This package is not a stable API.
package shares
