package httpapi

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// A languageRecipe is a section of docs/developers/other-languages.md.
type languageRecipe struct {
	name  string
	files []string
	// build, if not nil, prepares the files in a directory. PORT in argv stands for the application's port.
	build func(t *testing.T, dir string)
	argv  string
}

var languageRecipes = []languageRecipe{
	{
		"Spring", []string{"src/main/java/demo/RateLimit.java", "src/main/java/demo/App.java"},
		func(t *testing.T, dir string) {
			write(t, dir, "pom.xml", read(t, "interop/httpapi/testdata/spring/pom.xml"))
			run(t, dir, "mvn", "-q", "-B", "compile", "dependency:copy-dependencies")
		},
		"java -cp target/classes:target/dependency/* demo.App --server.address=127.0.0.1 --server.port=PORT",
	},
	{"Rack", []string{"config.ru"}, nil, "puma --environment production --threads 8 --bind tcp://127.0.0.1:PORT"},
	{"PHP", []string{"index.php"}, nil, "php -d display_errors=0 -S 127.0.0.1:PORT index.php"},
}

// A faultyPath stands between the applications and one node.
type faultyPath struct {
	node     http.Handler
	fault    atomic.Value // "", "silence", "lost response", "503" or "overload"
	requests atomic.Int64
}

func (p *faultyPath) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.requests.Add(1)
	switch p.fault.Load() {
	case "silence":
		_, _ = io.Copy(io.Discard, r.Body) // The server notices a disconnect only after the body.
		<-r.Context().Done()
	case "lost response":
		p.node.ServeHTTP(httptest.NewRecorder(), r)
		panic(http.ErrAbortHandler)
	case "503":
		w.WriteHeader(http.StatusServiceUnavailable)
	case "overload":
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusTooManyRequests)
	default:
		p.node.ServeHTTP(w, r)
	}
}

// A limitedService is the application of a languageRecipe.
type limitedService struct {
	url       string
	tokenFile string
	paths     []*faultyPath
}

func (r *languageRecipe) start(t *testing.T, c *cluster) *limitedService {
	dir, address := t.TempDir(), freeAddress(t)
	check(t, os.MkdirAll(dir+"/src/main/java/demo", 0o755))
	for _, name := range r.files {
		write(t, dir, name, pageExample(t, "docs/developers/other-languages.md", name))
	}
	if r.build != nil {
		r.build(t, dir)
	}
	s := &limitedService{url: "http://" + address + "/report", tokenFile: write(t, dir, "token", clientToken+"\n")}
	var urls []string
	for _, node := range c.api {
		path := &faultyPath{node: &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = "http", node
		}}}
		server := httptest.NewServer(path)
		t.Cleanup(server.Close)
		s.paths, urls = append(s.paths, path), append(urls, server.URL+"/")
	}
	_, port, _ := net.SplitHostPort(address)
	env := []string{"TKCOORD_URLS=" + strings.Join(urls, ","), "TKCOORD_TOKEN_FILE=" + s.tokenFile}
	serve(t, dir, address, env, strings.Fields(strings.Replace(r.argv, "PORT", port, 1))...)
	s.awaitRecovery(t)
	return s
}

func (s *limitedService) get(t *testing.T, customer string) response {
	return send(t, loopback, s.url, "", "X-Customer: "+customer)
}

// setFaults gives the path to each node a fault, and returns a function that counts the requests on all paths from now on.
func (s *limitedService) setFaults(faults ...string) (countRequests func() int64) {
	for i, p := range s.paths {
		p.fault.Store(faults[i])
		p.requests.Store(0)
	}
	return func() (sum int64) {
		for _, p := range s.paths {
			sum += p.requests.Load()
		}
		return sum
	}
}

func (s *limitedService) awaitRecovery(t *testing.T) {
	s.setFaults("", "", "")
	await(t, "the service reaches a node", func() bool {
		return s.get(t, fmt.Sprint(time.Now().UnixNano())).status == http.StatusOK
	})
}

func TestOtherLanguages(t *testing.T) {
	needLong(t)
	c := startCluster(t, false)
	for _, recipe := range languageRecipes {
		t.Run(recipe.name, func(t *testing.T) {
			s := recipe.start(t, c)
			s.testLimit(t, recipe.name+` "1"`)
			s.testFailedNodes(t, recipe.name+" 2")
			s.testOutage(t, recipe.name+" 3")
		})
	}
}

func (s *limitedService) testLimit(t *testing.T, customer string) {
	for remaining := 4; remaining >= 0; remaining-- {
		res := s.get(t, customer).want(t, http.StatusOK)
		if res.body != "ready" || res.header.Get("RateLimit-Remaining") != fmt.Sprint(remaining) || res.header.Get("RateLimit") == "" {
			t.Errorf("got %q and %v, want %d remaining", res.body, res.header, remaining)
		}
	}
	denial := s.get(t, customer).want(t, http.StatusTooManyRequests)
	if denial.body == "ready" || len(denial.header.Get("Retry-After")) < 4 || denial.header.Get("RateLimit-Remaining") != "0" {
		t.Errorf("the denial has %q and %v, want a retry after hours", denial.body, denial.header)
	}
	s.get(t, "").want(t, http.StatusUnauthorized)

	// Neither a mistake nor an overloaded node admits a request, or counts as an outage.
	check(t, os.WriteFile(s.tokenFile, []byte("a-wrong-token"), 0o600))
	s.get(t, customer+" again").want(t, http.StatusInternalServerError)
	check(t, os.WriteFile(s.tokenFile, []byte(clientToken), 0o600))
	s.setFaults("overload", "overload", "overload")
	s.get(t, customer+" again").want(t, http.StatusServiceUnavailable)
	s.setFaults("", "", "")
	s.get(t, customer+" again").want(t, http.StatusOK)
}

// In each round, only the node that the service would ask last works. A request counts once, and the next one goes to that node.
func (s *limitedService) testFailedNodes(t *testing.T, customer string) {
	s.setFaults("", "503", "503")
	s.get(t, customer+" at the first node").want(t, http.StatusOK)
	for i, faults := range [][]string{{"lost response", "silence", ""}, {"503", "", "lost response"}} {
		s.setFaults(faults...)
		if got, want := s.get(t, customer).want(t, http.StatusOK).header.Get("RateLimit-Remaining"), fmt.Sprint(4-2*i); got != want {
			t.Errorf("with the faults %q, %s requests remain, want %s", faults, got, want)
		}
		countRequests := s.setFaults(faults...)
		s.get(t, customer).want(t, http.StatusOK)
		if n := countRequests(); n != 1 {
			t.Errorf("with the faults %q, a further request has made %d calls", faults, n)
		}
	}
}

// Only a request that calls a node can wait, so the test counts those calls.
func (s *limitedService) testOutage(t *testing.T, customer string) {
	s.setFaults("silence", "silence", "silence")
	s.get(t, customer).want(t, http.StatusServiceUnavailable)
	countRequests, began := s.setFaults("silence", "silence", "silence"), time.Now()
	for range 50 {
		if res := s.get(t, customer).want(t, http.StatusServiceUnavailable); res.header.Get("Retry-After") == "" {
			t.Errorf("a 503 has the headers %v", res.header)
		}
		time.Sleep(100 * time.Millisecond)
	}
	if n, most := countRequests(), int64(time.Since(began)/(2*time.Second)); n < 1 || n > most {
		t.Errorf("50 requests in %v have made %d calls, want 1 to %d", time.Since(began), n, most)
	}
	s.awaitRecovery(t)
}
