// Package reference contains abstract models of the protocols of ThrottleKit, the reference
// implementation, together with their published state counts.
//
// The models serve two purposes. They validate the model checker, which would not reproduce the
// counts if it lost a state or merged two states. They also show why each rule of a protocol is
// needed, because a model can be run without the rule. The protocols of tkcoord are checked through
// their real code, in the sibling packages.
//
// The models assume that messages are instantaneous (except in Handoff), that there is one clock,
// that every request costs 1, and that nothing fails. They prove nothing beyond these assumptions.
//
// This package is not a stable API.
package reference
