package console_test

import (
	"html"
	"io"
	"log/slog"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
)

const policies = `version: 2
policies:
  api:     { strategy: fixedWindow, limit: 10, period: 1h, plans: { pro: { limit: 20 } } }
  hourly:  { strategy: fixedWindow, limit: 1000, period: 1h, windows: { second: { strategy: gcra, limit: 900, period: 1s } } }
  monthly: { strategy: fixedWindow, limit: 10, period: 8760h }
  leased:  { strategy: fixedWindow, limit: 1000, period: 1h, leasing: {}, fleetLeases: true, failOpen: false }
  smooth:  { strategy: gcra, limit: 100, period: 100h }
  trial:   { strategy: fixedWindow, limit: 1, period: 1h, shadow: true }
  tenants: { limit: 100, period: 1h, fairShare: true }
  tokens:  { limit: 100, period: 1h, overdraft: true }
  db:      { concurrency: { limit: 4 } }
  jobs:    { concurrency: { limit: 2, perKey: true } }
  "../<b>'&": { strategy: fixedWindow, limit: 2, period: 1h }
`

const callers = `
- {name: nodes, role: node, token: token-of-the-nodes}
- {name: shop, role: client, token: token-of-the-client}
- {name: board, role: reader, token: token-of-the-reader}
- {name: helpdesk, role: support, token: token-of-the-support, policies: [api, hourly]}
- {name: ops, role: operator, token: token-of-the-operator}
`

// A browser sends the requests of one user to one node. It keeps cookies and follows redirects.
type browser struct {
	t       *testing.T
	cluster *testcluster.Cluster
	http    *http.Client
	url     string
	// headers are set on each request, in the form "Name: value". An empty value removes the header.
	headers []string
}

// run calls test on virtual time, with a browser for a new cluster that uses tokens.
func run(t *testing.T, nodes int, test func(b browser)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(newTokenBrowser(t, policies, nodes)) })
}

func newTokenBrowser(t *testing.T, policies string, nodes int) browser {
	file := filepath.Join(t.TempDir(), "callers.yaml")
	if err := os.WriteFile(file, []byte(callers), 0o600); err != nil {
		t.Fatal(err)
	}
	tokens := testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Callers = must(access.OpenCallers(file, slog.New(slog.DiscardHandler)))
	})
	return newBrowser(t, testcluster.NewCluster(t, policies, testcluster.WithNodes(nodes), tokens))
}

func newBrowser(t *testing.T, cluster *testcluster.Cluster) browser {
	b := browser{t: t, cluster: cluster, http: cluster.HTTPClient(), url: cluster.Leader().APIURL()}
	b.http.Jar = must(cookiejar.New(nil))
	return b
}

// as returns another browser, whose user has signed in with the token of a role.
func (b browser) as(role string) browser {
	b.t.Helper()
	other := newBrowser(b.t, b.cluster)
	other.url = b.url
	other.post("/console/sign-in", url.Values{"token": {"token-of-the-" + role}}).want(200, "Sign out")
	return other
}

func (b browser) with(headers ...string) browser {
	b.headers = slices.Concat(b.headers, headers)
	return b
}

func (b browser) get(path string) page { return b.do(http.MethodGet, path, "") }

func (b browser) post(path string, form url.Values) page {
	return b.with(append([]string{"Origin: " + b.url}, b.headers...)...).do(http.MethodPost, path, form.Encode())
}

// api calls the HTTP API n times as an operator. A request may be denied, but must not fail.
func (b browser) api(n int, path, body string) {
	b.t.Helper()
	for range n {
		p := b.with("Authorization: Bearer token-of-the-operator", "Content-Type: application/json").do(http.MethodPost, path, body)
		if isDenial := p.StatusCode == http.StatusTooManyRequests && p.Header.Get("Content-Type") == "application/json"; !isDenial {
			p.want(200)
		}
	}
}

func (b browser) do(method, path, body string) page {
	req := must(http.NewRequestWithContext(b.t.Context(), method, b.url+path, strings.NewReader(body)))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	for _, h := range b.headers {
		name, value, _ := strings.Cut(h, ": ")
		req.Header.Set(name, value)
		if value == "" {
			req.Header.Del(name)
		}
	}
	req.Host = req.Header.Get("Host")
	res := must(b.http.Do(req))
	defer res.Body.Close()
	return page{b, res, string(must(io.ReadAll(res.Body)))}
}

// A page is the last response to a request.
type page struct {
	browser browser
	*http.Response
	source string
}

var tags = regexp.MustCompile(`<[^>]*>`)

// text returns what the user reads, with one space in place of all markup and white space.
func (p page) text() string {
	return strings.Join(strings.Fields(html.UnescapeString(tags.ReplaceAllString(p.source, " "))), " ")
}

// want checks the status, and that the page shows each text. A text that begins with ! must be absent.
func (p page) want(status int, texts ...string) page {
	p.browser.t.Helper()
	shown := p.text()
	if p.StatusCode != status {
		p.browser.t.Errorf("%.200s: status %d, want %d: %.1500s", p.Request.URL, p.StatusCode, status, shown)
		return p
	}
	for _, want := range texts {
		if text, absent := strings.CutPrefix(want, "!"); strings.Contains(shown, text) == absent {
			p.browser.t.Errorf("%.200s: want %q in: %.2500s", p.Request.URL, want, shown)
		}
	}
	return p
}

// find returns the first group of the first match of a pattern in the page's source.
func (p page) find(pattern string) string {
	p.browser.t.Helper()
	match := regexp.MustCompile(pattern).FindStringSubmatch(p.source)
	if match == nil {
		p.browser.t.Fatalf("%.200s: no %s in: %.1500s", p.Request.URL, pattern, p.text())
	}
	return html.UnescapeString(match[1])
}

// submit sends the form for one kind of change on the page of a key, and returns the confirmation page.
func (p page) submit(kind string, form url.Values) page {
	p.browser.t.Helper()
	return p.browser.post(p.find(`action="(/console/change[^"]*kind=`+kind+`[^"]*)"`), form)
}

// confirm sends the form of a confirmation page.
func (p page) confirm() page {
	p.browser.t.Helper()
	return p.browser.post(p.find(`action="(/console/change[^"]*)"`), url.Values{"confirmation": {p.find(`"confirmation" value="([^"]*)"`)}})
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
