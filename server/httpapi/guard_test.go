package httpapi_test

import (
	"bufio"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/ca"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

// The requests are those that browsers send for forms, fetch, images and beacons.
func TestWebPagesChangeNothing(t *testing.T) {
	run(t, func(c client) {
		for _, headers := range [][]string{
			{"Origin: https://evil.example"},
			{"Origin: null"},
			{"Origin: http://localhost:3000", "Sec-Fetch-Site: same-site"},
			{"Sec-Fetch-Site: cross-site"},
			{"Host: evil.example:7705", "Origin: http://evil.example:7705", "Content-Type: application/json"},
			{"Host: api.example", "Origin: http://api.example"},
		} {
			page := c.with(headers...)
			page.post("/v1/check", checkAnn).want(403).wantHeader("Access-Control-Allow-Origin", "")
			page.post("/v1/policies?prune=true", "version: 2\npolicies: {}").want(403)
			page.get("/v1/policies").want(403)
		}
		c.with("Host: evil.example").get("/v1/policies").want(403)
		c.with("Host: evil.example", "X-Forwarded-For: 192.0.2.1").get("/v1/auth/api/key=ann").want(403)
		c.get("/v1/auth/api/key=ann").want(400)
		for path, status := range map[string]int{"/v1/check": 405, "/v1/auth/api/key=ann": 400} {
			c.with("Origin: https://evil.example", "Access-Control-Request-Method: GET").do("OPTIONS", path, "").want(status).
				wantHeader("Access-Control-Allow-Origin", "")
		}
		for _, host := range []string{"localhost:7705", "[::1]:7705", "tkcoord", "tkcoord.limits.svc.cluster.local.", "API.example:80"} {
			c.with("Host: "+host).wantRemaining("ann", 10)
		}
		c.with("Sec-Fetch-Site: none").get("/v1/status").want(200)
	}, testcluster.WithServerConfig(func(cfg *server.Config) { cfg.API.Hosts = []string{"api.example"} }))
}

func TestTokens(t *testing.T) {
	file := filepath.Join(t.TempDir(), "callers.yaml")
	err := os.WriteFile(file, []byte(`
- {name: nodes, role: node, token: token-of-the-nodes}
- {name: shop, role: client, token: token-of-the-shop, policies: [api]}
- {name: ops, role: operator, token: token-of-the-operator}
`), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	run(t, func(c client) {
		shop, operator := c.with("Authorization: Bearer token-of-the-shop"), c.with("Authorization: bearer token-of-the-operator")
		for _, stranger := range []client{c, c.with("Authorization: Bearer not-a-token-at-all")} {
			stranger.post("/v1/check", checkAnn).want(401).wantHeader("WWW-Authenticate", `Bearer realm="tkcoord"`)
			stranger.post("/v1/check", "not even JSON").want(401)
			stranger.with("X-Forwarded-For: 192.0.2.1").get("/v1/auth/api/key=ann").want(401)
			stranger.get("/v1/status").want(401)
		}
		shop.with("Host: limits.example").post("/v1/check", checkAnn).want(200, "remaining=9")
		shop.post("/v1/check", `{"policy": "smooth", "key": "ann"}`).want(403)
		shop.post("/v1/check", `{"policy": "api", "key": "ann", "also": [{"policy": "smooth", "key": "ann"}]}`).want(403)
		shop.post("/v1/keys/set", `{"policy": "api", "key": "ann", "unlimited": true}`).want(403)
		shop.post("/v1/policies?dry_run=true", testPolicies).want(403)
		shop.do("DELETE", "/v1/policies?name=api", "").want(403)
		operator.do("DELETE", "/v1/policies?name=smooth", "").want(200, "applied=true")

		proxy := c.with("X-Forwarded-For: 192.0.2.1",
			"Authorization: Basic "+base64.StdEncoding.EncodeToString([]byte("traefik:token-of-the-shop")))
		proxy.get("/v1/auth/api/key=ann").want(200).wantHeader("RateLimit-Remaining", "8")
		proxy.get("/v1/auth/tokens/key=ann").want(403)
		proxy.post("/v1/check", checkAnn).want(401) // A browser remembers a password, and sends it by itself.
	}, testcluster.WithNodes(3), testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Callers = must(access.OpenCallers(file, slog.New(slog.DiscardHandler)))
	}))
}

func TestCredentialsOverTLS(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		dir, log := t.TempDir(), slog.New(slog.DiscardHandler)
		if err := ca.Create(dir, 24*time.Hour); err != nil {
			t.Fatal(err)
		}
		node := must(ca.IssueNode(ca.Request{Dir: dir, Cluster: "test", Name: "n1", Hosts: []string{"198.18.1.1"}, Validity: time.Hour}))
		callers := filepath.Join(dir, "callers.yaml")
		setCallers := func(text string) {
			if err := os.WriteFile(callers, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			time.Sleep(2 * time.Second)
		}
		setCallers("- {name: nodes, role: node, token: token-of-the-nodes}")
		plain := newClient(t, testcluster.WithServerConfig(func(cfg *server.Config) {
			cfg.GRPCTLS, cfg.Callers = must(node.Open(log)), must(access.OpenCallers(callers, log))
		}))
		clientWith := func(certificates ...tls.Certificate) client {
			c := plain
			c.url, c.http = strings.Replace(c.url, "http:", "https:", 1), c.cluster.HTTPClient()
			c.http.Transport.(*http.Transport).TLSClientConfig = &tls.Config{
				RootCAs: must(pki.ReadPool(node.CA)), Certificates: certificates, NextProtos: []string{"h2", "http/1.1"},
			}
			return c
		}
		files := must(ca.IssueClient(ca.Request{Dir: dir, Cluster: "test", Name: "shop", Role: access.Client, Validity: time.Minute}))
		shop := clientWith(must(tls.LoadX509KeyPair(files.Cert, files.Key)))

		shop.post("/v1/check", checkAnn).want(200, "remaining=9")
		shop.get("/v1/policies").want(403)
		shop.with("Origin: https://evil.example").post("/v1/check", checkAnn).want(403)
		plain.post("/v1/check", checkAnn).want(400)
		if r := clientWith().post("/v1/check", checkAnn); r.status != 0 {
			t.Errorf("a client without a certificate got %d %s", r.status, r.text)
		}
		shop.wantRemaining("ann", 9)

		setCallers("- {name: blog, role: client, token: token-of-the-blog}")
		anonymous := clientWith()
		blog := anonymous.with("Authorization: Bearer token-of-the-blog")
		blog.post("/v1/check", checkAnn).want(200, "remaining=8")
		blog.post("/v1/permits/acquire", `{"policy": "deploy"}`).want(200, "acquired=true")
		blog.post("/v1/keys/set", `{"policy": "api", "key": "ann", "plan": "pro"}`).want(403)
		blog.post("/v1/keys/topup", `{"policy": "api", "key": "ann", "amount": 1, "reference": "pay"}`).want(403)
		blog.post("/v1/keys/block", checkAnn).want(403)
		anonymous.post("/v1/check", checkAnn).want(401)
		shop.with("Authorization: Bearer not-a-token-at-all").wantRemaining("ann", 8) // A certificate prevails.

		time.Sleep(time.Minute - 3*time.Second/2)
		if r := shop.post("/v1/check", checkAnn); r.status == 200 {
			t.Error("a connection has outlived its certificate")
		}
	})
}

// send opens a connection and writes text to it.
func (c client) send(text string) net.Conn {
	conn := must(c.http.Transport.(*http.Transport).DialContext(c.ctx, "tcp", strings.TrimPrefix(c.url, "http://")))
	c.t.Cleanup(func() { _ = conn.Close() })
	must(io.WriteString(conn, text))
	return conn
}

func TestSlowClients(t *testing.T) {
	const head = "POST /v1/check HTTP/1.1\r\nHost: localhost\r\n"
	run(t, func(c client) {
		// Stalled requests count against the bound on connections, until they time out.
		begin, silent := time.Now(), c.send("")
		slow := c.send(head + "Content-Length: 100\r\n\r\n{")
		for range 7 {
			c.send(head + "Content-Length: 100\r\n\r\n{")
		}
		time.Sleep(time.Second)
		c.post("/v1/check", checkAnn).want(429, `reason="EXHAUSTED"`).wantHeader("Retry-After", "1")
		_, _ = io.ReadAll(silent) // It returns when the node closes the connection.
		if time.Since(begin) > 6*time.Second {
			t.Errorf("a silent connection was closed after %v", time.Since(begin))
		}
		res := must(http.ReadResponse(bufio.NewReader(slow), nil))
		defer res.Body.Close()
		if res.StatusCode != http.StatusRequestTimeout || time.Since(begin) > 16*time.Second {
			t.Errorf("an incomplete body got %s after %v", res.Status, time.Since(begin))
		}
		time.Sleep(time.Second) // net/http waits for half a second before it closes a connection with an unread body.
		c.post("/v1/check", checkAnn).want(200, "remaining=9")
	}, testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.Connections = 10 }))
}

// A request that the admission gate has no memory for is shed.
func TestAdmissionControl(t *testing.T) {
	run(t, func(c client) {
		large := `{"policy": "api", "key": "` + strings.Repeat("x", 100e3) + `"}`
		c.post("/v1/check", large).want(429, `reason="EXHAUSTED"`)

		// A body of unknown length is charged only for what it has.
		chunked := c.send("POST /v1/check HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n" +
			fmt.Sprintf("%x\r\n%s\r\n0\r\n\r\n", len(checkAnn), checkAnn))
		if line := must(bufio.NewReader(chunked).ReadString('\n')); !strings.Contains(line, " 200 ") {
			t.Errorf("a chunked request got %s", line)
		}

		// Each request keeps its memory until it is committed, which takes a round trip. So all of them overlap.
		replies := make(chan reply)
		for i := range 30 {
			go func() { replies <- c.post("/v1/check", fmt.Sprintf(`{"policy": "api", "key": "user%d"}`, i)) }()
		}
		shed := 0
		for range 30 {
			if r := <-replies; r.status != 200 {
				r.want(429, `reason="OVERLOADED"`).wantHeader("Retry-After", "1")
				shed++
			}
		}
		if shed == 0 || shed == 30 {
			t.Errorf("%d of 30 requests were shed, want those that exceed the node's memory", shed)
		}
	}, testcluster.WithNodes(3), testcluster.WithNodeRoundTrip(20*time.Millisecond),
		testcluster.WithServerConfig(func(cfg *server.Config) { cfg.Limits.RequestBytes = 128 << 10 }))
}
