package httpapi

import (
	"crypto/tls"
	"net/http"
	"os"
	"path/filepath"
	"testing"
)

// This file has the scenarios of TestClientFailures in which credentials are renewed.

func testRenewedToken(t *testing.T, c *cluster) {
	const old, renewed = "the-old-token-of-the-app", "the-new-token-of-the-app"
	entry := func(token string) string { return "- {name: app, role: operator, token: " + token + "}\n" }
	accept := func(entries, token string, status int) {
		check(t, os.Rename(write(t, c.dir, "callers.new", callers+entries), filepath.Join(c.dir, "callers.yaml")))
		for _, address := range c.api {
			await(t, "the node has read its callers", func() bool { return c.get(t, address, "/v1/status", token, nil) == status })
		}
	}
	accept(entry(old)+entry(renewed), renewed, http.StatusOK)
	apps := c.startApplications(t, c.api, "TKCOORD_TOKEN=", "TKCOORD_TOKEN_FILE="+write(t, c.dir, "app.token", old))
	wantInvisible(t, c, apps, func() {
		write(t, c.dir, "app.token", "")
		apps.each(func(a application) { a.want(t, "check?key=ann", http.StatusOK) })
		write(t, c.dir, "app.token", renewed+"\n")
		accept(entry(renewed), old, http.StatusUnauthorized)
	})
	// A revoked token is a mistake, and no outage in which to admit requests.
	accept("", renewed, http.StatusUnauthorized)
	apps.each(func(a application) { a.want(t, "lenient?key=ann", http.StatusInternalServerError) })
}

func testRenewedCertificate(t *testing.T, c *cluster) {
	file := func(name string) string { return filepath.Join(c.tlsDir, name+".pem") }
	issue := func() { run(t, c.dir, c.binary, "cert", "operator", "app", "--dir=tls", "--cluster=http") }
	issue()
	run(t, c.tlsDir, "cp", file("client-app"), file("old"))
	old, err := tls.LoadX509KeyPair(file("client-app"), file("client-app-key"))
	check(t, err)
	apps := c.startApplications(t, c.api,
		"TKCOORD_TOKEN=", "TKCOORD_TLS_CERT="+file("client-app"), "TKCOORD_TLS_KEY="+file("client-app-key"))
	wantInvisible(t, c, apps, func() {
		issue()
		for i, node := range c.Nodes {
			c.revoke(t, node.Name(), "old")
			await(t, "the node refuses the old certificate", func() bool {
				return c.get(t, c.api[i], "/v1/status", "", nil, old) != http.StatusOK
			})
		}
	})
}
