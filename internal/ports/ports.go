// Package ports finds ports on the loopback interface for nodes that are stopped and started again,
// in tests and measurements. A port that the system chose, with port 0, does not do for that: while
// the node is down, the system may give it to another listener or connection.
package ports

import (
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
)

// No common system chooses these ports by itself. They are divided into blocks. A process has a block
// for as long as it listens on its first port.
const first, blocks, blockSize = 12_000, 300, 64

var own struct {
	sync.Mutex
	locks     []net.Listener // kept, so that they stay open
	next, end int
}

// Row returns the first of n ports in a row, at most 63, at which nobody listens. No other call returns
// them, in any process, until this process ends. It fails if there are none. Safe for concurrent use.
func Row(n int) (int, error) {
	own.Lock()
	defer own.Unlock()
	for range 10 * blocks {
		if port := own.next; port+n <= own.end {
			if own.next += n; free(port, n) {
				return port, nil
			}
			continue
		}
		port := first + rand.IntN(blocks)*blockSize
		if l, err := net.Listen("tcp", address(port)); err == nil {
			own.locks, own.next, own.end = append(own.locks, l), port+1, port+blockSize
		}
	}
	return 0, fmt.Errorf("no %d ports of 127.0.0.1 in a row are free", n)
}

// Reserve returns an address with a port of Row.
func Reserve() (string, error) {
	port, err := Row(1)
	return address(port), err
}

// Must is Reserve for a test.
func Must(t interface{ Fatal(...any) }) string {
	at, err := Reserve()
	if err != nil {
		t.Fatal(err)
	}
	return at
}

func address(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// free reports whether nobody listens at n ports. It does not listen itself to find out: a child process
// that is started at that moment would keep the port for a while.
func free(port, n int) bool {
	for i := range n {
		if conn, err := net.Dial("tcp", address(port+i)); err == nil {
			conn.Close()
			return false
		}
	}
	return true
}
