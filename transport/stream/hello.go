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

// A hello is what each end of a new raft stream says first, at the same time:
//
//	magic  version  newest  level  purpose  cluster  cluster id  from  to  signature  info
//
// Then each end says why it refuses the other: a text that is empty if it does
// not. Strings have a length byte before them, the numbers are one byte each.
// Only info has two length bytes, in big-endian order.
type hello struct {
	newest         fsm.Format    // log format that the speaker reads
	clusterVersion fsm.Format    // of the cluster, as far as the speaker knows; 0 if it does not
	cluster        string        // the name that people gave
	clusterID      string        // the one in the first entry of the log; empty while not known
	from           raft.ServerID // who speaks
	to             raft.ServerID // whom the dialler wants; empty from the other end
	purpose        purpose       // why the connection was opened; only the dialler sets it
	signature      string        // see hello.sign; empty without Config.Secrets
	info           string        // the result of the speaker's Config.OwnInfo

	// authentic is not sent. The handshake sets it if the speaker is a node of a cluster with this name, and has the
	// certificate or the secret that this node demands. The connection may still be refused, for example because the
	// speaker is outdated.
	authentic bool
}

// A purpose says why a connection was opened. Unless it is for raft, the connection ends after the handshake.
type purpose byte

const (
	purposeRaft  purpose = iota
	purposeProbe         // the dialler wants the info of the other end
	purposeExpel         // the dialler, a leader, has removed the other end from the cluster
)

const (
	prefaceMagic   = "tkraft"
	prefaceVersion = 3
	maxPrefaceText = 255
)

// ErrRefused: one of the two nodes refuses the other. The text says why, and
// both nodes log it.
var ErrRefused = errors.New("refused")

// errNotPeer says that the other end does not speak this protocol.
var errNotPeer = errors.New("not a tkcoord node, or one of another protocol version")

func (h hello) appendTo(b []byte) []byte {
	b = append(b, prefaceMagic...)
	b = append(b, prefaceVersion, byte(h.newest), byte(h.clusterVersion), byte(h.purpose))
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

// appendText cuts a text that is too long. That may be a refusal that quotes
// long names; names themselves are checked before.
func appendText(b []byte, s string) []byte {
	s = s[:min(len(s), maxPrefaceText)]
	return append(append(b, byte(len(s))), s...)
}

// readHello reads not a byte more than the hello: what follows is for raft.
func readHello(r io.Reader) (hello, error) {
	var start [len(prefaceMagic) + 1]byte
	if _, err := io.ReadFull(r, start[:]); err != nil {
		return hello{}, err
	}
	if string(start[:]) != prefaceMagic+string(rune(prefaceVersion)) {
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

// negotiate exchanges hellos and refusals with the other end, and returns its
// hello, also with an error. judge returns why this end refuses the other, or
// "".
//
// NB: both ends write before they read, so the connection must have a buffer
// for both messages. Each end reads the other's refusal even if it refuses
// itself: closing the connection earlier could destroy that message on its way.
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
