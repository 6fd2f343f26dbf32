package netfault

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// peerInode returns the inode of the socket at the other end of a connection between two
// processes of this machine. It is 0 if that socket has been closed.
func peerInode(c net.Conn) (uint32, error) {
	here, there := c.LocalAddr().(*net.TCPAddr).AddrPort(), c.RemoteAddr().(*net.TCPAddr).AddrPort()
	return inodeOf(there, here)
}

// Messages of the kernel's socket diagnostics, see sock_diag(7).
const (
	diagRequestLen = 56
	diagReplyLen   = 72
	diagInode      = 68 // where the inode lies in a response
)

// inodeOf asks the kernel for the IPv4 socket with the given ends. It is one
// look-up there. /proc/net/tcp says the same, and walks the whole table of
// sockets for it: milliseconds for each connection, which a storm of elections
// makes by the hundred, and makes itself worse.
func inodeOf(local, remote netip.AddrPort) (uint32, error) {
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return 0, fmt.Errorf("socket diagnostics: %w", err)
	}
	defer unix.Close(fd)
	if err := unix.Sendto(fd, diagRequest(local, remote), 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return 0, fmt.Errorf("socket diagnostics: %w", err)
	}
	answer := make([]byte, 4096)
	n, _, err := unix.Recvfrom(fd, answer, 0)
	if err != nil {
		return 0, fmt.Errorf("socket diagnostics: %w", err)
	}
	return parseDiagReply(answer[:n])
}

// diagRequest is a netlink header and an inet_diag_req_v2 about one socket.
func diagRequest(local, remote netip.AddrPort) []byte {
	native, network := binary.NativeEndian, binary.BigEndian
	b := native.AppendUint32(nil, unix.SizeofNlMsghdr+diagRequestLen)
	b = native.AppendUint16(b, unix.SOCK_DIAG_BY_FAMILY)
	b = native.AppendUint16(b, unix.NLM_F_REQUEST)
	b = append(b, make([]byte, 8)...) // sequence and port
	b = append(b, unix.AF_INET, unix.IPPROTO_TCP, 0, 0)
	b = native.AppendUint32(b, ^uint32(0)) // any state
	b = network.AppendUint16(b, local.Port())
	b = network.AppendUint16(b, remote.Port())
	for _, a := range []netip.Addr{local.Addr(), remote.Addr()} {
		ip := a.Unmap().As4()
		b = append(append(b, ip[:]...), make([]byte, 12)...)
	}
	b = native.AppendUint32(b, 0)             // any interface
	return native.AppendUint64(b, ^uint64(0)) // no cookie is known
}

// parseDiagReply returns the inode that a response tells.
func parseDiagReply(b []byte) (uint32, error) {
	if len(b) < unix.SizeofNlMsghdr+4 {
		return 0, errors.New("socket diagnostics: a short answer")
	}
	kind, body := binary.NativeEndian.Uint16(b[4:]), b[unix.SizeofNlMsghdr:]
	if kind == unix.NLMSG_ERROR {
		return 0, fmt.Errorf("socket diagnostics: %w", unix.Errno(-int32(binary.NativeEndian.Uint32(body))))
	}
	if kind != unix.SOCK_DIAG_BY_FAMILY || len(body) < diagReplyLen {
		return 0, fmt.Errorf("socket diagnostics: an answer of kind %d and %d bytes", kind, len(body))
	}
	return binary.NativeEndian.Uint32(body[diagInode:]), nil
}

// socketsOf returns the inodes of the sockets that a process has open, or nil if it is gone.
func socketsOf(pid int) (inodes []uint32) {
	dir := fmt.Sprintf("/proc/%d/fd", pid)
	fds, err := os.ReadDir(dir)
	if err != nil {
		return nil
	}
	for _, fd := range fds {
		target, _ := os.Readlink(dir + "/" + fd.Name()) // The target is empty if the descriptor was closed meanwhile.
		number, isSocket := strings.CutPrefix(strings.TrimSuffix(target, "]"), "socket:[")
		if inode, err := strconv.ParseUint(number, 10, 32); isSocket && err == nil {
			inodes = append(inodes, uint32(inode))
		}
	}
	return inodes
}
