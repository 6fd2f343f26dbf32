package stream

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"
	"github.com/tkcoord/tkcoord/fsm"
)

// A hello is the first message on a Raft connection. Both ends send theirs at the same time:
//
//	magic  version  newest  clusterVersion  purpose  cluster  clusterID  from  to  signature  info
//
// Then each end sends its reason for refusing the other, which is empty if it accepts. magic is a
// fixed text. Each number is one byte. Each other string is preceded by one length byte, except for
// info, which has two in big-endian order.
type hello struct {
	// newest is the newest log format that the sender can read.
	newest         fsm.Format
	clusterVersion fsm.Format // 0 if the sender does not know it
	// cluster is the name of the cluster.
	cluster   string
	clusterID string        // cluster identity; empty if the sender does not know it yet
	from      raft.ServerID // the sender
	to        raft.ServerID // the server that the dialler wants; empty from the accepting end
	purpose   purpose       // why the connection was opened; only the dialler sets it
	signature string        // HMAC of the other fields; empty without Config.Secrets
	info      string        // the result of the sender's Config.OwnInfo

	// authentic is not sent. The handshake sets it if the sender is a node of a cluster with the
	// same name, and has the certificate or the secret that this node requires. The connection may
	// still be refused, for example because the sender's release is too old.
	authentic bool
}

// A purpose says why a connection was opened. Unless it is for raft, the connection ends after the handshake.
type purpose byte

const (
	purposeRaft          purpose = iota
	purposeProbe                 // the dialler wants the info of the other end
	purposeNotifyRemoved         // the dialler, a leader, has removed the other end from the cluster
)

const (
	helloMagic   = "tkraft"
	helloVersion = 3
	maxHelloText = 255
)

// ErrRefused means that one end of a connection refused the other. The error text gives the reason,
// and both nodes log it.
var ErrRefused = errors.New("refused")

// errNotPeer means that the other end does not speak this protocol.
var errNotPeer = errors.New("not a tkcoord node, or one of another protocol version")

func (h hello) appendTo(b []byte) []byte {
	b = append(b, helloMagic...)
	b = append(b, helloVersion, byte(h.newest), byte(h.clusterVersion), byte(h.purpose))
	for _, s := range []string{h.cluster, h.clusterID, string(h.from), string(h.to), h.signature} {
		b = appendText(b, s)
	}
	return append(binary.BigEndian.AppendUint16(b, uint16(len(h.info))), h.info...)
}

// sign returns the HMAC-SHA256 of all other fields of a hello. It proves that a node with the secret wrote the hello,
// but not when.
func (h hello) sign(secret []byte) string {
	h.signature = ""
	mac := hmac.New(sha256.New, secret)
	_, _ = mac.Write(h.appendTo(nil)) // a hash never fails
	return string(mac.Sum(nil))
}

// appendText appends s with its length byte, truncated to maxHelloText bytes. Only a refusal that
// quotes long names can be that long, because names are validated earlier.
func appendText(b []byte, s string) []byte {
	s = s[:min(len(s), maxHelloText)]
	return append(append(b, byte(len(s))), s...)
}

// readHello reads a hello from r. It reads no further, because the following bytes are not part of
// the hello.
func readHello(r io.Reader) (hello, error) {
	var start [len(helloMagic) + 1]byte
	if _, err := io.ReadFull(r, start[:]); err != nil {
		return hello{}, err
	}
	if string(start[:]) != helloMagic+string(rune(helloVersion)) {
		return hello{}, errNotPeer
	}
	var numbers [3]byte
	if _, err := io.ReadFull(r, numbers[:]); err != nil {
		return hello{}, err
	}
	var text [5]string
	for i := range text {
		var err error
		text[i], err = readText(r)
		if err != nil {
			return hello{}, err
		}
	}
	var size [2]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return hello{}, err
	}
	info := make([]byte, binary.BigEndian.Uint16(size[:]))
	if _, err := io.ReadFull(r, info); err != nil {
		return hello{}, err
	}
	return hello{
		newest: fsm.Format(numbers[0]), clusterVersion: fsm.Format(numbers[1]), purpose: purpose(numbers[2]),
		cluster: text[0], clusterID: text[1], from: raft.ServerID(text[2]), to: raft.ServerID(text[3]),
		signature: text[4], info: string(info),
	}, nil
}

func readText(r io.Reader) (string, error) {
	var n [1]byte
	if _, err := io.ReadFull(r, n[:]); err != nil {
		return "", err
	}
	text := make([]byte, n[0])
	if _, err := io.ReadFull(r, text); err != nil {
		return "", err
	}
	return string(text), nil
}

// negotiate exchanges hellos and refusals with the other end. It returns the other end's hello even
// if the connection is refused. check returns this end's reason for refusing a hello, or "".
//
// NB: both ends write before they read, so the connection must buffer both messages. Each end reads
// the other's refusal even if it has refused the connection itself, because closing a connection
// with unread data could discard its own refusal in transit.
func negotiate(conn io.ReadWriter, mine hello, check func(hello) string) (hello, error) {
	if _, err := conn.Write(mine.appendTo(nil)); err != nil {
		return hello{}, err
	}
	theirs, err := readHello(conn)
	if err != nil {
		return hello{}, err
	}
	reason := check(theirs)
	if _, err := conn.Write(appendText(nil, reason)); err != nil {
		return theirs, err
	}
	refusal, err := readText(conn)
	switch {
	case reason != "":
		return theirs, fmt.Errorf("%w: %s", ErrRefused, reason)
	case err != nil:
		return theirs, err
	case refusal != "":
		return theirs, fmt.Errorf("%w by the other end: %s", ErrRefused, refusal)
	}
	return theirs, nil
}
