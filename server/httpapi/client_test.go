package httpapi_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const testPolicies = `version: 2
policies:
  api:       { strategy: fixedWindow, limit: 10, period: 1h, plans: { pro: { limit: 20 } } }
  "a/b% .c": { strategy: fixedWindow, limit: 2, period: 1h }
  double:    { strategy: fixedWindow, limit: 9, period: 1h, windows: { minute: { strategy: fixedWindow, limit: 2, period: 1m } } }
  smooth:    { strategy: gcra, limit: 2, period: 10s }
  tokens:    { limit: 100, period: 1h, overdraft: true }
  jobs:      { concurrency: { limit: 1, perKey: true } }
  deploy:    { concurrency: { limit: 1 } }
  payments:  { strategy: gcra, limit: 2, period: 10s, concurrency: { limit: 1 } }
`

const checkAnn = `{"policy": "api", "key": "ann"}`

// A client calls the API of one node.
type client struct {
	t       *testing.T
	cluster *testcluster.Cluster
	http    *http.Client
	ctx     context.Context
	url     string
	// headers are added to each request, in the form "Name: value".
	headers []string
}

// run calls test on virtual time, with a client of a new cluster. In a cluster of several nodes, the client
// calls a follower.
func run(t *testing.T, test func(c client), opts ...testcluster.Option) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(newClient(t, opts...)) })
}

func newClient(t *testing.T, opts ...testcluster.Option) client {
	cluster := testcluster.NewCluster(t, testPolicies, opts...)
	c := client{t: t, cluster: cluster, http: cluster.HTTPClient(), ctx: t.Context(), url: cluster.Leader().APIURL()}
	for _, n := range cluster.Nodes {
		if n != cluster.Leader() {
			c.url = n.APIURL()
		}
	}
	return c
}

func (c client) with(headers ...string) client {
	c.headers = append(append([]string(nil), c.headers...), headers...)
	return c
}

// A reply is a response together with the request that it answers.
type reply struct {
	t       *testing.T
	request string
	status  int
	header  http.Header
	text    string
}

func (c client) get(path string) reply { return c.do(http.MethodGet, path, "") }

func (c client) post(path, body string) reply { return c.do(http.MethodPost, path, body) }

// do sends a request. Like curl, it declares a body to be a form. A request that fails has the status 0.
func (c client) do(method, path, body string) reply {
	r := reply{t: c.t, request: fmt.Sprintf("%s %s %.200s %q", method, path, body, c.headers)}
	req := must(http.NewRequestWithContext(c.ctx, method, c.url+path, strings.NewReader(body)))
	for _, h := range c.headers {
		name, value, _ := strings.Cut(h, ": ")
		req.Header.Add(name, value)
	}
	req.Host = req.Header.Get("Host")
	if body != "" && req.Header["Content-Type"] == nil {
		req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	}
	res, err := c.http.Do(req)
	if err != nil {
		r.text = err.Error()
		return r
	}
	defer res.Body.Close()
	r.status, r.header, r.text = res.StatusCode, res.Header, string(must(io.ReadAll(res.Body)))
	return r
}

// field returns the JSON text of the value at a path such as "parts.0.allowed", or "" if there is none.
func (r reply) field(path string) string {
	value := json.RawMessage(r.text)
	for name := range strings.SplitSeq(path, ".") {
		var object map[string]json.RawMessage
		var list []json.RawMessage
		if i, err := strconv.Atoi(name); err == nil && json.Unmarshal(value, &list) == nil && i < len(list) {
			value = list[i]
		} else if json.Unmarshal(value, &object) == nil {
			value = object[name]
		} else {
			return ""
		}
	}
	return string(bytes.TrimSpace(value))
}

// want checks the status, and fields in the form "path=JSON". A response with any status but 200 must be a
// problem; see wantDenied.
func (r reply) want(status int, fields ...string) reply {
	r.t.Helper()
	if r.status != status {
		r.t.Errorf("%s: status %d, want %d: %.600s", r.request, r.status, status, r.text)
		return r
	}
	if status != http.StatusOK {
		r.wantHeader("Content-Type", "application/problem+json")
		fields = append(fields, fmt.Sprint("status=", status), `type="about:blank"`)
	}
	return r.wantFields(fields...)
}

// wantDenied is like want for a check, a reservation or a permit that is denied.
func (r reply) wantDenied(fields ...string) reply {
	r.t.Helper()
	if r.status != http.StatusTooManyRequests || r.field("allowed")+r.field("acquired") != "false" {
		r.t.Errorf("%s: status %d, want a denial with 429: %.600s", r.request, r.status, r.text)
		return r
	}
	return r.wantHeader("Content-Type", "application/json").wantFields(fields...)
}

func (r reply) wantFields(fields ...string) reply {
	r.t.Helper()
	for _, f := range fields {
		if path, want, _ := strings.Cut(f, "="); r.field(path) != want {
			r.t.Errorf("%s: %s is %s, want %s: %.600s", r.request, path, r.field(path), want, r.text)
		}
	}
	return r
}

func (r reply) wantHeader(name, want string) reply {
	r.t.Helper()
	if got := r.header.Get(name); got != want {
		r.t.Errorf("%s: the header %s is %q, want %q", r.request, name, got, want)
	}
	return r
}

// wantRemaining checks how many units a key of the policy api has left.
func (c client) wantRemaining(key string, n int) {
	c.t.Helper()
	c.post("/v1/peek", fmt.Sprintf(`{"policy": "api", "key": %q}`, key)).want(200, fmt.Sprint("remaining=", n))
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
