package cli

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// With --accept-plaintext, a node with TLS also serves tokens without TLS, and doctor says so. TestGrowing covers the HTTP API.
func TestAcceptPlaintext(t *testing.T) {
	t.Parallel()
	const token, nodeToken = "0123456789abcdef", "fedcba9876543210"
	callers := fileOf(t, "callers.yaml", "[{name: ann, role: operator, token: "+token+"}, {name: nodes, role: node, token: "+nodeToken+"}]")
	c := startChildren(t, []string{"a"}, "version: 2\npolicies: {api: {limit: 5, period: day}}")
	node := c.nodes[0]
	node.kill()
	node.args = append(node.args, "--callers", callers, "--accept-plaintext")
	node.start()
	c.waitReady(t)

	for name, tt := range map[string]struct {
		flags []string
		code  int
	}{
		"a certificate":       {[]string{"--tls-ca", c.tls.CA, "--tls-cert", c.tls.Cert, "--tls-key", c.tls.Key}, exitDone},
		"a token with TLS":    {[]string{"--tls-ca", c.tls.CA, "--token-file", fileOf(t, "token", token)}, exitDone},
		"a token without TLS": {[]string{"--token-file", fileOf(t, "token", token)}, exitDone},
		"the nodes' token":    {[]string{"--token-file", fileOf(t, "token", nodeToken)}, exitFailed},
		"no credentials":      {nil, exitFailed},
	} {
		args := slices.Concat([]string{"policy", "get", "--addr", node.at["grpc"], "--timeout", testTimeout.String()}, tt.flags)
		if r := tkcoord(t, args...); r.code != tt.code {
			t.Errorf("%s: got %+v, want the exit code %d", name, r, tt.code)
		}
	}

	conn, err := grpc.NewClient(node.at["grpc"], grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+token)
	facts, err := tkcoordv1.NewAccessClient(conn).Diagnostics(ctx, &tkcoordv1.DiagnosticsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	for _, l := range facts.Listeners {
		l.Address = ":7700" // Doctor accepts plaintext on loopback, which is the only address at which a test may listen.
	}
	var d diagnosis
	d.examineListeners(&nodeFacts{StatusResponse: &tkcoordv1.StatusResponse{}, DiagnosticsResponse: facts})
	d.wants(t, severityWarn, checkAccess, "TLS is optional at --grpc", "without --accept-plaintext")
}

// The flag is refused where it would have no effect.
func TestAcceptPlaintextNeedsTLSAndTokens(t *testing.T) {
	callers := fileOf(t, "callers.yaml", "[{name: nodes, role: node, token: 0123456789abcdef}]")
	for name, tt := range map[string]struct {
		callersFile           string
		hasTLS, isBehindProxy bool
	}{"no TLS": {callers, false, false}, "no tokens": {"", true, false}, "a proxy": {callers, true, true}} {
		o := defaultAccessOptions()
		o.acceptsPlaintext, o.callersFile, o.plainGRPC = true, tt.callersFile, tt.isBehindProxy
		if err := o.validate(tt.hasTLS, false); err == nil || !strings.HasPrefix(err.Error(), "--accept-plaintext") {
			t.Errorf("%s: got %v, want an error about --accept-plaintext", name, err)
		}
	}
}
