package envoy

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
	"github.com/tkcoord/tkcoord/jepsen/host"
)

// example returns a file of docs/operators/envoy.md.
func example(t *testing.T, name string) string { return exampleOf(t, "docs/operators/envoy.md", name) }

// exampleOf returns a file of a page, which must have only local addresses.
func exampleOf(t *testing.T, page, name string) string {
	text := block(t, page, name)
	testenv.RequireLocal(t, name+" in "+page, text)
	return text
}

// block returns the code block that a page marks with a file's name.
func block(t *testing.T, page, name string) string {
	_, rest, found := strings.Cut(read(t, "../..", page), " as "+name+" -->\n```")
	if !found {
		t.Fatal(page + " has no " + name)
	}
	_, rest, _ = strings.Cut(rest, "\n")
	text, _, _ := strings.Cut(rest, "```")
	return text
}

type proxy struct {
	*host.Process
	at, admin string
}

// startEnvoy starts one with an example, between its own ports. It tells the backend when a request began.
func (c *cluster) startEnvoy(config string, backend *httptest.Server) *proxy {
	t := c.t
	p := &proxy{at: address(t), admin: address(t)}
	const route = "route: { cluster: backend }\n"
	config = strings.NewReplacer(
		"10000", port(p.at), "8080", port(backend.Listener.Addr().String()),
		"7704", port(c.nodes[0].envoy), "7714", port(c.nodes[1].envoy), "7724", port(c.nodes[2].envoy),
		route, route+`                request_headers_to_add: [ { header: { key: x-start, value: "%START_TIME(%s%3f)%" } } ]`+"\n",
	).Replace(config) + adminConfig(p.admin)
	p.Process = start(t, c.dir, nil, envoyProgram(t), "-c", write(t, t.TempDir(), "envoy.yaml", config), "--concurrency",
		"2", "--disable-hot-restart", "-l", "warning")
	p.await(t)
	return p
}

// adminConfig returns the part of Envoy's configuration that serves its statistics at an address.
func adminConfig(address string) string {
	return fmt.Sprintf("admin: { address: { socket_address: { address: 127.0.0.1, port_value: %s } } }\n", port(address))
}

func (p *proxy) stat(name string) float64 { return metric(p.admin+"/stats?filter="+name, name) }

func (p *proxy) await(t *testing.T) { p.awaitNodes(t, 3) }

func (p *proxy) awaitNodes(t *testing.T, nodes float64) {
	await(t, "Envoy finds the nodes healthy", func() bool {
		return p.stat("listener_manager.workers_started") == 1 && p.stat("cluster.tkcoord.membership_healthy") == nodes
	})
}

func (p *proxy) status(headers ...string) int {
	res, _ := get(p.at, headers...)
	return res.StatusCode
}

// awaitRoom waits until the present window of a length has ten seconds left.
func awaitRoom(t *testing.T, length time.Duration) {
	await(t, "a window begins", func() bool {
		passed := time.Since(time.Now().Truncate(length))
		return passed > time.Second && passed < length-10*time.Second
	})
}

// The examples are valid as they stand, and do what the page says, with TLS.
func TestExamples(t *testing.T) {
	program := envoyProgram(t)
	c := startCluster(t, true, example(t, "ratelimit.yaml"))
	backend := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer backend.Close()
	as := func(role, name string, flags ...string) string {
		run(t, c.dir, append([]string{tkcoord(t), "cert", role, name, "--dir", "tls", "--cluster", "prod"}, flags...)...)
		return strings.ReplaceAll(example(t, "tls.yaml"), "client-envoy", "client-"+name)
	}
	rls, tls := example(t, "rls.yaml"), as("client", "envoy")
	for _, config := range []string{rls, rls + tls} {
		run(t, c.dir, program, "--mode", "validate", "-c", write(t, c.dir, "envoy.yaml", config))
	}

	rls = strings.Replace(rls, "timeout: 0.25s", "timeout: 5s", 1) // the machine may be busy
	p := c.startEnvoy(rls+tls, backend)
	awaitRoom(t, time.Hour)
	for _, user := range []string{"bob", "not UTF-8: \xff"} {
		got := ""
		for range 6 {
			res, _ := get(p.at, "x-user", user)
			got += fmt.Sprintf("%d:%s ", res.StatusCode, res.Header.Get("x-ratelimit-remaining"))
			if limit := res.Header.Get("x-ratelimit-limit"); !strings.HasPrefix(limit, "5, 5;w=3600") {
				t.Errorf("x-ratelimit-limit: %s", limit)
			}
		}
		if want := "200:4 200:3 200:2 200:1 200:0 429:0 "; got != want {
			t.Errorf("%q: %s, want %s", user, got, want)
		}
	}

	other := as("edge", "other", "--policy", "other/*")
	for _, tls := range []string{as("reader", "reader"), other} {
		if got := c.startEnvoy(rls+tls, backend).status(); got != 503 {
			t.Errorf("RLS for who may not use it: %d", got)
		}
	}
	c.find(`tkcoord_access_refused_total{enforced="true"}`)
}
