// Package nodeclient has what the SDK and the command line share as clients of a node: the form of a node's gRPC address, and the
// protocol of a charge that waits for its turn.
package nodeclient

import (
	"fmt"
	"net"
	"strings"
)

// defaultPort is the default port of a node's gRPC listener.
const defaultPort = "7700"

// DefaultAddress is the address of a node on this machine with the default settings.
const DefaultAddress = "127.0.0.1:" + defaultPort

// ParseAddress returns addr as HOST:PORT, with the default port if addr has none.
func ParseAddress(addr string) (string, error) {
	addr = strings.TrimSpace(addr)
	bare := strings.TrimSuffix(strings.TrimPrefix(addr, "["), "]")
	if ip := net.ParseIP(bare); ip != nil || !strings.Contains(addr, ":") {
		addr = net.JoinHostPort(bare, defaultPort)
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil || host == "" || port == "" || strings.ContainsAny(addr, "/ ") {
		return "", fmt.Errorf("got %q, want HOST:PORT or HOST", addr)
	}
	if n, err := net.LookupPort("tcp", port); err != nil || n == 0 {
		return "", fmt.Errorf("got %q, want a port from 1 to 65535", addr)
	}
	return addr, nil
}
