package netfault

import (
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
)

// Owners identifies the host that a loopback connection comes from, by the process that opened the
// connection. The source address cannot identify it, because every process dials from 127.0.0.1
// unless it binds first, which the programs under test do not do. Owners is safe for concurrent
// use.
type Owners struct {
	starting sync.RWMutex // held for reading while a process starts

	mu    sync.Mutex // guards hosts
	hosts map[int]string

	// A scan of the processes' descriptors takes milliseconds. If each connection had its own
	// scan, a slow relay would cause timeouts, the timeouts more connections, and those a slower
	// relay. So only one scan runs at a time, and it serves all connections that wait for it.
	scanning sync.Mutex     // guards sockets
	sockets  map[uint32]int // the process of each socket that the latest scan saw, by inode
	scans    atomic.Uint64  // the number of scans that have begun
}

// NewOwners knows no process.
func NewOwners() *Owners { return &Owners{hosts: make(map[int]string)} }

// Starting announces that a process of a host is about to start. The caller must call started once,
// with the PID, or with 0 if the process could not be started. HostOf waits for that call, because
// a process may connect before its parent knows the PID, and a connection without an owner would
// escape all faults.
func (o *Owners) Starting(host string) (started func(pid int)) {
	o.starting.RLock()
	return func(pid int) {
		if pid != 0 {
			o.mu.Lock()
			o.hosts[pid] = host
			o.mu.Unlock()
		}
		o.starting.RUnlock()
	}
}

// Remove says that a process has ended.
func (o *Owners) Remove(pid int) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.hosts, pid)
}

// HostOf returns the host at the other end of a connection, or "" if the process there is unknown
// or has just exited.
func (o *Owners) HostOf(c net.Conn) string {
	inode, err := peerInode(c)
	if err != nil || inode == 0 {
		return ""
	}
	before := o.scans.Load()
	o.scanning.Lock()
	defer o.scanning.Unlock()
	// A scan that began during the wait has seen the socket, unless the socket was closed.
	if _, seen := o.sockets[inode]; !seen && o.scans.Load() == before {
		o.scan()
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.hosts[o.sockets[inode]]
}

// scan finds the sockets of all processes. The caller holds o.scanning.
func (o *Owners) scan() {
	o.scans.Add(1)
	o.starting.Lock() // NB: whoever made a connection had begun to start before it
	o.mu.Lock()
	pids := slices.Collect(maps.Keys(o.hosts))
	o.mu.Unlock()
	o.starting.Unlock()
	o.sockets = make(map[uint32]int, len(o.sockets))
	for _, pid := range pids {
		for _, inode := range socketsOf(pid) {
			o.sockets[inode] = pid
		}
	}
}
