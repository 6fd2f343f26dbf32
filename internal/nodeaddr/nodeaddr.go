// Package nodeaddr parses the gRPC addresses of nodes, as users give them to the command and the SDK.
package nodeaddr

import (
	"fmt"
	"net"
	"strings"
)

// defaultPort is the default port of a node's gRPC listener.
const defaultPort = "7700"

// Default is the address of a node on this machine with the default settings.
const Default = "127.0.0.1:" + defaultPort

// Parse returns addr as HOST:PORT, with the default port if addr has none.
func Parse(addr string) (string, error) {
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
