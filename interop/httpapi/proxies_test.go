package httpapi

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/debs"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

// A proxy is one of the programs of docs/guides/proxies.md.
type proxy struct {
	// file is the name under which the page saves the proxy's configuration.
	file string
	// command installs the proxy, and returns the command that runs it with config in the directory dir.
	command func(t *testing.T, dir, config, address string) []string
	// allowedHeaders is true if the response to an allowed request has the RateLimit headers.
	allowedHeaders bool
	// triesOtherNodes is true if the configuration has the addresses of all nodes.
	triesOtherNodes bool
}

var proxies = map[string]proxy{
	"nginx": {"nginx.conf", func(t *testing.T, dir, config, _ string) []string {
		head := "daemon off; master_process off; pid pid; events {}\nhttp {\naccess_log off;\n"
		for _, module := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
			head += module + "_temp_path " + module + ";\n"
		}
		return []string{fromDebian(t, "nginx", "usr/sbin"), "-e", "stderr", "-p", dir, "-c", write(t, dir, "nginx.conf", head+config+"}\n")}
	}, true, true},
	"caddy": {"Caddyfile", func(t *testing.T, dir, config, _ string) []string {
		return []string{fromDebian(t, "caddy", "usr/bin"), "run", "--config", write(t, dir, "Caddyfile", "{\nadmin off\n}\n"+config)}
	}, true, true},
	"traefik": {"traefik.yaml", func(t *testing.T, dir, config, address string) []string {
		return []string{
			findTraefik(t), "--entrypoints.web.address=" + address, "--providers.file.filename=" + write(t, dir, "dynamic.yaml", config),
			"--global.checknewversion=false",
		}
	}, false, false},
}

func fromDebian(t *testing.T, name, directory string) string {
	dir, err := debs.Get(t.Context(), name)
	if err != nil {
		testenv.SkipMissing(t, name, err)
	}
	return filepath.Join(dir, directory, name)
}

// findTraefik returns the path of Traefik, which Debian does not have. It uses the one on the PATH, or installs
// one with micromamba.
func findTraefik(t *testing.T) string {
	if path, err := exec.LookPath("traefik"); err == nil {
		return path
	}
	if _, err := exec.LookPath("micromamba"); err != nil {
		testenv.SkipMissing(t, "traefik", "neither traefik nor micromamba is installed")
	}
	const spec = "traefik=3.7"
	return filepath.Join(cached(t, "traefik", spec, func(dir string) {
		run(t, dir, "micromamba", "create", "--yes", "--quiet", "--prefix", filepath.Join(dir, "env"), "--channel", "conda-forge", spec)
	}), "env/bin/traefik")
}

// blockOf returns the block of docs/guides/proxies.md that is saved under a name.
func blockOf(t *testing.T, name string) string {
	_, after, found := strings.Cut(read(t, "docs/guides/proxies.md"), "<!-- test: saved as "+name+" -->\n```text\n")
	if !found {
		t.Fatalf("docs/guides/proxies.md has no block %s", name)
	}
	block, _, _ := strings.Cut(after, "```\n")
	testenv.RequireLocal(t, name+" in docs/guides/proxies.md", block)
	return block
}

// TestProxies needs -long. This test checks the addresses in its configurations without the proxies.
func TestConfigurationsAreLocal(t *testing.T) {
	for _, p := range proxies {
		blockOf(t, p.file)
		blockOf(t, p.file+".tls")
	}
}

// TestProxies shows that nginx avoids a node that cannot decide if it has the guide's settings. The example,
// which is also the tutorial's configuration, must have the same ones.
func TestNginxExampleTriesOtherNodes(t *testing.T) {
	failover := regexp.MustCompile(`(?m)\b(server 127|proxy_next_upstream|proxy_\w+_timeout).*$`)
	got, want := failover.FindAllString(read(t, "examples/nginx/nginx.conf"), -1), failover.FindAllString(blockOf(t, "nginx.conf"), -1)
	if len(want) == 0 || !slices.Equal(got, want) {
		t.Errorf("the example has the settings %q, and the guide %q", got, want)
	}
}

// start runs p with the page's configuration, in which rule replaces the source "ip", in front of an
// application that repeats what it receives. It returns the proxy's URL.
func (p proxy) start(t *testing.T, c *cluster, rule string) string {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body) // The test notices an incomplete body.
		fmt.Fprintf(w, "application: %s %s", r.Header.Get("Authorization"), body)
	}))
	t.Cleanup(app.Close)
	config := blockOf(t, p.file)
	if c.tlsDir != "" {
		config = strings.NewReplacer(
			"# TLS goes here.", strings.ReplaceAll(blockOf(t, p.file+".tls"), "/etc/tkcoord", c.tlsDir),
			"http://tkcoord", "https://tkcoord", "http://127.0.0.1:77", "https://127.0.0.1:77", "http://traefik:", "https://traefik:",
		).Replace(config)
	}
	dir, address := t.TempDir(), freeAddress(t)
	config = strings.NewReplacer(
		"127.0.0.1:7705", c.api[0], "127.0.0.1:7715", c.api[1], "127.0.0.1:7725", c.api[2], "127.0.0.1:8000", app.Listener.Addr().String(),
		":8080", address[strings.LastIndex(address, ":"):], "TOKEN", clientToken, "/login/ip", "/login/"+rule,
	).Replace(config)
	serve(t, dir, address, []string{"HOME=" + dir}, p.command(t, dir, config, address)...)
	url := "http://" + address
	await(t, "the proxy has its routes", func() bool { return send(t, "127.0.9.9", url, "").status != http.StatusNotFound })
	return url
}

// hostile has headers with which an end user tries to avoid the charge, or to charge somebody else.
func hostile(attempt int) []string {
	forged := fmt.Sprintf("203.0.113.%d", attempt)
	return []string{
		"X-Forwarded-For: " + forged, "X-Forwarded-For: 10.0.0.1, " + forged, "X-Real-Ip: " + forged, "Forwarded: for=" + forged,
		"X-Forwarded-Uri: /v1/status", "X-Original-Uri: /v1/status", "X-Forwarded-Method: OPTIONS", "X-Http-Method-Override: OPTIONS",
		"Idempotency-Key: always-the-same", "Authorization: Bearer of-the-user", "Host: shop.example", "Origin: https://other.example",
		"Sec-Fetch-Site: cross-site", "Ratelimit: forged",
	}
}

var hostilePaths = []string{
	"/?cost=0&policy=api&key=other&deny=200", "/../../status", "/%2e%2e/key=other?/../../status", "//v1/auth/api/key=other",
	"/,cost=1?,hops=2",
}

func TestProxies(t *testing.T) {
	needLong(t)
	users := 0
	newAddress := func() string {
		users++
		return fmt.Sprintf("127.0.1.%d", users)
	}
	for name, withTLS := range map[string]bool{"tokens": false, "TLS": true} {
		t.Run(name, func(t *testing.T) {
			c := startCluster(t, withTLS)
			for name, p := range proxies {
				t.Run(name+" by address", func(t *testing.T) { p.testByAddress(t, p.start(t, c, "ip"), newAddress) })
				if !withTLS && p.triesOtherNodes {
					t.Run(name+" with a node that cannot decide", func(t *testing.T) {
						url, user := p.start(t, c.withLeaderlessNode(t, 0), "ip"), newAddress()
						for range 5 {
							send(t, user, url, "").want(t, http.StatusOK)
						}
						send(t, user, url, "").want(t, http.StatusTooManyRequests)
					})
					t.Run(name+" after all nodes have failed", func(t *testing.T) {
						var isFailing atomic.Bool
						url, user := p.start(t, c.withOutage(t, &isFailing), "ip"), newAddress()
						isFailing.Store(true)
						if res := send(t, user, url, ""); res.status < http.StatusInternalServerError {
							t.Errorf("got the status %d while no node decides", res.status)
						}
						isFailing.Store(false)
						send(t, user, url, "").want(t, http.StatusOK)
					})
				}
				if !withTLS {
					t.Run(name+" by header", func(t *testing.T) { testByHeader(t, p.start(t, c, "header=X-Api-Key,cost=2"), name) })
				}
			}
		})
	}
}

func (p proxy) testByAddress(t *testing.T, url string, newAddress func() string) {
	attacker := newAddress()
	for i, path := range hostilePaths {
		res := send(t, attacker, url+path, "a=b", hostile(i)...)
		if res.status == http.StatusBadRequest { // nginx itself refuses a path above the root.
			res = send(t, attacker, url, "a=b", hostile(i)...)
		}
		if res.want(t, http.StatusOK).body != "application: Bearer of-the-user a=b" {
			t.Errorf("%s: got %q, want the user's own header and body", path, res.body)
		}
		if want := fmt.Sprintf(`"login";a=%d;`, 4-i); p.allowedHeaders && !strings.HasPrefix(res.header.Get("RateLimit"), want) {
			t.Errorf("%s: RateLimit is %q, want %s...", path, res.header.Get("RateLimit"), want)
		}
	}
	for i, path := range hostilePaths {
		for _, extra := range []string{"Accept: text/html", "Connection: X-Forwarded-For, Authorization", "Upgrade: websocket"} {
			if res := send(t, attacker, url+path, "", append(hostile(10+i), extra)...); res.status != http.StatusBadRequest {
				res.want(t, http.StatusTooManyRequests)
			}
		}
	}
	denied := send(t, attacker, url, "").want(t, http.StatusTooManyRequests)
	if denied.header.Get("Retry-After") == "" || !strings.HasPrefix(denied.header.Get("RateLimit"), `"login";a=0;`) {
		t.Errorf("a denial has the headers %v", denied.header)
	}
	send(t, newAddress(), url, "", "X-Forwarded-For: "+attacker).want(t, http.StatusOK)
}

func testByHeader(t *testing.T, url, customer string) {
	const from = "127.0.0.1"
	key := "X-Api-Key: " + customer
	send(t, from, url, "").want(t, http.StatusUnauthorized)
	send(t, from, url, "", "X-Api-Key: ").want(t, http.StatusUnauthorized)
	send(t, from, url, "", "X-Api-Key: other", key).want(t, http.StatusUnauthorized)
	for _, status := range []int{http.StatusOK, http.StatusOK, http.StatusTooManyRequests} {
		send(t, from, url+"/?cost=1", "", append(hostile(1), key)...).want(t, status)
	}
	send(t, from, url, "", key+"-2").want(t, http.StatusOK)
}
