// Package preauth bounds what a node spends on connections whose peer has not authenticated yet.
// Such a peer is called a stranger.
// Every listener of a node passes its new connections through a [Limiter], which bounds their number,
// their bytes, their lifetime and their processor time, and divides each bound among the peers'
// addresses. A connection leaves its limiter when the server calls [Conn.Authenticate].
//
// A limiter never stops accepting connections, because the kernel's backlog would then decide who is
// served, and an attacker can fill that backlog. It accepts every connection, and makes room by closing
// a connection of the address that takes the most memory. docs/reference/access.md lists the bounds.
//
// limiter.go decides which connection is closed, conn.go follows one connection, and throttle.go
// divides processor time among addresses.
package preauth
