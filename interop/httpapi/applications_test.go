package httpapi

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// An application is a web service that uses one of the client packages. Its routes are named after their operations.
type application struct {
	name, address string
	// usesEdges is true if the application has only the role client, so that it cannot top up a key.
	usesEdges bool
}

type applications []application

// startApplications starts an application for each client. They use the nodes at the addresses, with a token and with a
// timeout that a busy machine does not reach, unless env says otherwise.
func (c *cluster) startApplications(t *testing.T, addresses []string, env ...string) (apps applications) {
	clients, err := filepath.Abs("../../clients")
	check(t, err)
	env = append([]string{
		"TKCOORD_URLS=https://" + strings.Join(addresses, ",https://"), "TKCOORD_TLS_CA=" + filepath.Join(c.tlsDir, "ca.pem"),
		"TKCOORD_TOKEN=" + operatorToken, "TKCOORD_TIMEOUT=30s",
	}, env...)
	for name, argv := range map[string][]string{
		"python-blocking": {"python3", clients + "/python/tests/failure_apps.py", "blocking"},
		"python-async":    {"python3", clients + "/python/tests/failure_apps.py", "async"},
		"typescript":      {"node", clients + "/typescript/build/failure-app.js"},
	} {
		address := freeAddress(t)
		_, port, _ := net.SplitHostPort(address)
		serve(t, t.TempDir(), address, env, append(argv, port)...)
		apps = append(apps, application{name: name, address: address})
	}
	return apps
}

// each calls f for all applications concurrently. The methods of application may be called from any goroutine.
func (apps applications) each(f func(application)) {
	var wg sync.WaitGroup
	for _, a := range apps {
		wg.Go(func() { f(a) })
	}
	wg.Wait()
}

// fetch returns the response of a route, which must not show the address of a node. The route must end with the key, to
// which fetch appends the application's name.
func (a application) fetch(t *testing.T, route string) response {
	client := http.Client{Timeout: startTimeout, Transport: &http.Transport{DisableKeepAlives: true}}
	res, err := client.Get("http://" + a.address + "/" + route + "-" + a.name)
	if err != nil {
		t.Error(err)
		return response{}
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		t.Error(err)
	}
	if text := fmt.Sprint(res.Header, string(body)); strings.Contains(text, loopback) {
		t.Errorf("%s: the response to %s shows the address of a node: %s", a.name, route, text)
	}
	return response{res.StatusCode, res.Header, string(body)}
}

// get returns the status of a route.
func (a application) get(t *testing.T, route string) int { return a.fetch(t, route).status }

// wantWithin requests a route several times in a row. All requests together must end within the limit.
func (a application) wantWithin(t *testing.T, limit time.Duration, requests int, route string, status int) {
	t.Helper()
	began := time.Now()
	for i := range requests {
		a.want(t, route, status)
		if took := time.Since(began); took > limit {
			t.Errorf("%s: %d requests for %s took %v, want at most %v for %d", a.name, i+1, route, took, limit, requests)
			return
		}
	}
}

func (a application) want(t *testing.T, route string, status int) {
	t.Helper()
	if got := a.get(t, route); got != status {
		t.Errorf("%s: %s has the status %d, want %d", a.name, route, got, status)
	}
}

// change returns by how much the balance of the application's key under the policy units has changed.
func (a application) change(t *testing.T, c *cluster, key string) int {
	var status struct{ Limit, Remaining int }
	for range 10 { // A fault may hit the leader during an attempt.
		if c.get(t, c.api[c.leader(t)], "/v1/key?policy=units&key="+key+"-"+a.name, operatorToken, &status) == http.StatusOK {
			return status.Remaining - status.Limit
		}
	}
	t.Errorf("cannot read the key %s", key)
	return 0
}

func (a application) wantChange(t *testing.T, c *cluster, key string, want int) {
	t.Helper()
	if got := a.change(t, c, key); got != want {
		t.Errorf("%s: the balance of the key %s has changed by %d, want %d", a.name, key, got, want)
	}
}

// awaitCharge waits until retries in the background have charged a cost to the application's key, and no more than that.
func (a application) awaitCharge(t *testing.T, c *cluster, key string, cost int) {
	t.Helper()
	await(t, a.name+" has charged the key "+key, func() bool { return t.Failed() || a.change(t, c, key) <= -cost })
	a.wantChange(t, c, key, -cost)
}

// transport connects to nodes with TLS.
func (c *cluster) transport(t *testing.T, certificates ...tls.Certificate) *http.Transport {
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: certificates}
	if ca, err := os.ReadFile(filepath.Join(c.tlsDir, "ca.pem")); !config.RootCAs.AppendCertsFromPEM(ca) {
		t.Errorf("cannot read the CA: %v", err)
	}
	return &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}
}

// get sends a request to a node with TLS, and decodes the response into body unless that is nil. It returns the status, or
// 0 if there is no response.
func (c *cluster) get(t *testing.T, address, path, token string, body any, certificates ...tls.Certificate) int {
	return getJSON(t.Context(), c.transport(t, certificates...), "https://"+address+path, token, body)
}

func getJSON(ctx context.Context, transport *http.Transport, url, token string, body any) int {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return 0
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	if body != nil && json.NewDecoder(res.Body).Decode(body) != nil {
		return 0
	}
	return res.StatusCode
}

// leader waits until a node says that it leads, and returns its index.
func (c *cluster) leader(t *testing.T) int {
	leads := func(address string) bool {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		var health struct{ State string }
		scheme, transport := "http://", &http.Transport{DisableKeepAlives: true}
		if c.tlsDir != "" {
			scheme, transport = "https://", c.transport(t)
		}
		getJSON(ctx, transport, scheme+address+"/v1/health", operatorToken, &health)
		return health.State == "leader"
	}
	for end := time.Now().Add(startTimeout); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		if i := slices.IndexFunc(c.api, leads); i >= 0 {
			return i
		}
	}
	t.Error("the cluster has no leader")
	return 0
}

// revoke makes one node refuse a certificate in c.tlsDir.
func (c *cluster) revoke(t *testing.T, node, certificate string) {
	run(t, c.dir, c.binary, "cert", "revoke", "tls/"+certificate+".pem", "--dir=tls", "--deny-list=denied-by-"+node, "--yes")
}

// intercept puts a proxy with the node's own certificate in front of each node, and returns the proxies' addresses.
func (c *cluster) intercept(t *testing.T, handle func(node int, w http.ResponseWriter, r *http.Request, forward http.Handler)) []string {
	var addresses []string
	for i, node := range c.Nodes {
		forward := &httputil.ReverseProxy{
			Transport:    c.transport(t),
			Rewrite:      func(r *httputil.ProxyRequest) { r.Out.URL.Scheme, r.Out.URL.Host = "https", c.api[i] },
			ErrorHandler: func(http.ResponseWriter, *http.Request, error) { panic(http.ErrAbortHandler) },
		}
		base := filepath.Join(c.tlsDir, "node-"+node.Name())
		certificate, err := tls.LoadX509KeyPair(base+".pem", base+"-key.pem")
		check(t, err)
		front := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { handle(i, w, r, forward) }))
		front.TLS, front.Config.ErrorLog = &tls.Config{Certificates: []tls.Certificate{certificate}}, log.New(io.Discard, "", 0)
		front.StartTLS()
		t.Cleanup(front.Close)
		addresses = append(addresses, front.Listener.Addr().String())
	}
	return addresses
}

func isProbe(r *http.Request) bool { return r.URL.Path == "/v1/health" }

// peekBody returns as much of the body as arrives, and leaves it in the request.
func peekBody(r *http.Request) string {
	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	return string(body)
}

// attemptFields matches the fields by which the first attempt of a check differs from its retries.
var attemptFields = regexp.MustCompile(`, ?("first_attempt": ?true|"positions": ?\[0\])`)

// identify returns a text that is the same for all attempts of a request, unless that is a check in a batch with others.
func identify(r *http.Request) string {
	return r.URL.Path + attemptFields.ReplaceAllString(peekBody(r), "")
}

// awaitDisconnect reports whether the client gives up its request within the timeout.
func awaitDisconnect(r *http.Request, timeout time.Duration) bool {
	peekBody(r) // Until the body is read, the server does not watch the connection.
	select {
	case <-r.Context().Done():
		return true
	case <-time.After(timeout):
		return false
	}
}
