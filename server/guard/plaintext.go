package guard

import (
	"bytes"
	"io"
	"net"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/tkcoord/tkcoord/internal/security/handshake"
)

// A secureFunc performs the server's side of a connection's TLS handshake, if the listener has TLS.
type secureFunc func(net.Conn) (net.Conn, credentials.AuthInfo, error)

// secureConn calls secure for a new connection, unless Config.AcceptsPlaintext is set and the client does not begin a TLS handshake.
// Such a client has no certificate, so each of its requests needs a token. The connection's read deadline bounds the wait for the
// client's first byte.
func (g *Guard) secureConn(conn *handshake.Conn, secure secureFunc) (net.Conn, credentials.AuthInfo, error) {
	if !g.cfg.AcceptsPlaintext {
		return secure(conn)
	}
	first := make([]byte, 1)
	if _, err := io.ReadFull(conn, first); err != nil {
		return nil, nil, err
	}
	if !conn.BeganTLS() {
		secure = insecure.NewCredentials().ServerHandshake
	}
	return secure(replayingConn{conn, io.MultiReader(bytes.NewReader(first), conn)})
}

// A replayingConn is a connection whose reader first returns the bytes that were already taken from the connection.
type replayingConn struct {
	net.Conn
	reader io.Reader
}

// Read implements net.Conn.
func (c replayingConn) Read(p []byte) (int, error) { return c.reader.Read(p) }
