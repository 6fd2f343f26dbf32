// Package ports reserves loopback ports for nodes that tests and benchmarks stop and restart.
// Listening on port 0 is not enough for that: while the node is down, the operating system may
// assign its port to another listener or connection.
package ports

import (
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
)

// The ports lie outside the ephemeral range of all common operating systems, and are divided into
// blocks. A process owns a block for as long as it listens on the block's first port.
const first, blocks, blockSize = 12_000, 300, 64

var state struct {
	sync.Mutex
	locks     []net.Listener // referenced here so that they stay open
	next, end int
}

// ReserveRange reserves n consecutive free ports, at most 63, and returns the first. No other call
// in any process returns these ports until this process exits. ReserveRange returns an error if it
// finds no such range. It is safe for concurrent use.
func ReserveRange(n int) (int, error) {
	state.Lock()
	defer state.Unlock()
	for range 10 * blocks {
		if port := state.next; port+n <= state.end {
			state.next += n
			if areFree(port, n) {
				return port, nil
			}
			continue
		}
		port := first + rand.IntN(blocks)*blockSize
		if l, err := net.Listen("tcp", address(port)); err == nil {
			state.locks, state.next, state.end = append(state.locks, l), port+1, port+blockSize
		}
	}
	return 0, fmt.Errorf("found no %d consecutive free ports on 127.0.0.1", n)
}

// Reserve reserves one port and returns its loopback address.
func Reserve() (string, error) {
	port, err := ReserveRange(1)
	return address(port), err
}

// Must is like Reserve, but fails the test on error.
func Must(t interface{ Fatal(...any) }) string {
	at, err := Reserve()
	if err != nil {
		t.Fatal(err)
	}
	return at
}

func address(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// areFree reports whether nothing listens on the n ports starting at port. It dials them instead of
// listening, because a child process that is forked at that moment would inherit the listener and
// hold the port for a while.
func areFree(port, n int) bool {
	for i := range n {
		if conn, err := net.Dial("tcp", address(port+i)); err == nil {
			conn.Close()
			return false
		}
	}
	return true
}
