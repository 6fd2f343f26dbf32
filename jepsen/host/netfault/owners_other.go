//go:build !linux

package netfault

import (
	"errors"
	"net"
)

func peerInode(net.Conn) (uint32, error) { return 0, errors.ErrUnsupported }

func socketsOf(int) []uint32 { return nil }
