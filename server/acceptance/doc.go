// Package acceptance judges whole clusters by what their clients see. It has only tests.
//
// The tests run three nodes and SDK clients with the default configuration on virtual time, send the
// traffic of typical users through each API, and compare the decisions with those of one central
// limiter (G8 in docs/guarantees.md). They know nothing about leases or recalls.
//
// All tests but one simulate much traffic, and so need the build tag slow. With the flag -long as
// well, they run more windows, more edges and more seeds.
package acceptance
