// Package testcluster runs whole tkcoord nodes in memory, for the project's own tests.
//
// Package servertest is the public part of this package, and its documentation says how to use a
// cluster, also on virtual time. This package adds what users must not rely on, such as the
// configuration and the server of each node, further faults, and backups. Users see its failure
// messages, which therefore begin with "servertest".
package testcluster
