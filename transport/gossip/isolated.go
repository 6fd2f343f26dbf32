package gossip

import (
	"errors"
	"net"
	"time"

	"github.com/hashicorp/memberlist"
)

// An isolatedTransport is the memberlist.Transport of a node with Config.IsIsolated. It has no socket.
type isolatedTransport struct{}

var errIsolated = errors.New("this node does not gossip")

func (isolatedTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return net.IPv4(127, 0, 0, 1), 0, nil
}

func (isolatedTransport) WriteTo([]byte, string) (time.Time, error) { return time.Time{}, errIsolated }

func (isolatedTransport) DialTimeout(string, time.Duration) (net.Conn, error) {
	return nil, errIsolated
}

func (isolatedTransport) PacketCh() <-chan *memberlist.Packet { return nil }
func (isolatedTransport) StreamCh() <-chan net.Conn           { return nil }
func (isolatedTransport) Shutdown() error                     { return nil }
