//go:build slow

package cli

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// growingPage needs a standalone node and applications, so TestGrowing follows it instead of TestDocuments.
const growingPage = "docs/operators/growing.md"

// standaloneSetup starts the node with which growingPage begins. Nobody leases from the policy orders, so its count is exact even
// after a node is killed. The SDK leases from the policy monthly.
const standaloneSetup = `cat > policies.yaml <<END
version: 2
policies:
  orders:  { limit: 1000000, period: month, leasing: never }
  monthly: { limit: 1000000, period: month, leasing: {} }
  reports: { limit: 3, period: month, plans: { pro: { limit: 40 } } }
  credits: { limit: 0, period: never }
END
cat > tkcoord.env <<END
TKCOORD_STANDALONE=true
TKCOORD_DATA=/var/lib/tkcoord
TKCOORD_POLICIES=/etc/tkcoord/policies.yaml
TKCOORD_GRPC=192.0.2.1:7700
TKCOORD_HTTP=192.0.2.1:7703
TKCOORD_API=192.0.2.1:7705
TKCOORD_BACKUP_DIR=backups
TKCOORD_BACKUP_EVERY=2s
TKCOORD_JOURNAL=journal.jsonl
TKCOORD_ENVOY=192.0.2.1:7704
TKCOORD_BILLING_TOKEN_FILE=
END
scp policies.yaml tkcoord.env 192.0.2.1:/etc/tkcoord/
rm policies.yaml tkcoord.env
ssh 192.0.2.1 systemctl start tkcoord
curl -sf --retry 60 --retry-delay 1 --retry-all-errors http://192.0.2.1:7703/readyz
ssh 192.0.2.1 'export TKCOORD_ADDR=192.0.2.1 TKCOORD_TOKEN_FILE=/var/lib/tkcoord/operator.token
    tkcoord key set reports ann --plan pro && tkcoord key set reports bob --limit 7 && tkcoord key topup credits ann 500'`

// A standalone node grows to three nodes as the page says, while applications with the HTTP API and with the SDK send requests. On
// the way, the reader goes back to one node once. No request fails, and the cluster counts exactly what the applications were granted.
func TestGrowing(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("starts processes at addresses of 127.0.0.0/8, which only Linux has")
	}
	blocks := blocksOf(t, growingPage)
	find := func(text string) int {
		i := slices.IndexFunc(blocks, func(b block) bool { return strings.Contains(b.text, text) })
		if i < 0 {
			t.Fatalf("%s has no block with %q", growingPage, text)
		}
		return i
	}
	restart, move, goBack := find("TKCOORD_NODE_ID="), find("TKCOORD_URLS="), find("member remove")

	r := newReader(t)
	for _, port := range []string{"7700", "7701", "7702", "7703", "7705"} {
		r.replace("=:"+port, "=$ip:"+port) // All machines of the test share the interfaces.
	}
	r.replace("before-growth.snap", "before-growth.snap --addr "+r.replacer.Replace("192.0.2.1")) // They also share 127.0.0.1.
	r.mustExecute(shellBlock(standaloneSetup))
	load := &growthLoad{reader: r}
	app := load.deploy("TKCOORD_URLS=http://192.0.2.1:7705\nTKCOORD_ADDR=192.0.2.1:7700\n")
	const payment = `{"policy": "credits", "key": "ann", "cost": 100}`
	app.mustPost("/v1/check", "payment", payment)
	reservation := app.mustPost("/v1/reservations", "reservation", `{"policy": "credits", "key": "ann", "cost": 50, "ttl_ms": 600000}`)

	reports := 0 // The reports that Ann was granted. She asks for one after each block.
	askForReport := func() bool {
		isAllowed := app.mustPost("/v1/check", load.newIdempotencyKey(), `{"policy": "reports", "key": "ann"}`).Allowed
		if isAllowed {
			reports++
		}
		return isAllowed
	}
	followUnderLoad := func(part []block) {
		for _, b := range part {
			r.mustExecute(b)
			load.awaitProgress()
			askForReport()
		}
	}
	followUnderLoad(blocks[:move])
	followUnderLoad(blocks[goBack:])
	followUnderLoad(blocks[restart:move])

	// Moving the applications may take days, in which a node that requires TLS may become the leader.
	followUnderLoad([]block{shellBlock("until tkcoord operator member transfer node-2; do sleep 1; done\ncp tls/ca.pem ca.pem")})
	old := app
	app = load.deploy(blocks[move].text)
	r.mustExecute(shellBlock("curl -s http://192.0.2.1:7705/v1/check -d '"+payment+"'"), outputBlock(`..."status":401...`))
	old.stop()
	followUnderLoad(blocks[move+1 : goBack])
	r.mustExecute(shellBlock("curl -s http://192.0.2.1:7705/v1/health"), outputBlock("...this node needs https..."))
	// An edge is served with the token that the standalone node has generated.
	movedEdge := shellBlock("env " + strings.Join(strings.Fields(blocks[move].text)[1:], " ") +
		" TKCOORD_TOKEN=$(ssh 192.0.2.1 cat /var/lib/tkcoord/edge.token) tkcoord edge --api 127.0.0.1:0 --envoy off --http off")
	movedEdge.says = "ready api="
	r.mustExecute(movedEdge)
	r.mustExecute(shellBlock(`newest() { ls -t 192.0.2.1/backups/*.snap | head -n 1; }
until tkcoord snapshot inspect $(newest) | grep 'node-1, node-2, node-3'; do sleep 1; done`))
	// Every node has kept or got the settings that the page does not replace.
	app.mustPost("/v1/check", "after-growth", payment)
	r.mustExecute(shellBlock(`for ip in 192.0.2.1 192.0.2.2 192.0.2.3; do
    until grep -q '"used":250' $ip/journal.jsonl && ls $ip/backups/*.entries; do sleep 0.1; done
    grep "^ready .* envoy=$ip:" $ip/log | grep -q ' raft='
    [ -z "$(grep _TOKEN $ip/tkcoord-etc/tkcoord.env)" ] # Such a token would stay valid after its removal from callers.yaml.
done`))

	r.mustExecute(shellBlock(`until tkcoord operator member safe node-1 && tkcoord operator member transfer node-1; do sleep 1; done
ssh 192.0.2.1 'kill -KILL $(cat pid)'`))
	load.awaitProgress()
	for askForReport() && reports <= 40 {
	}
	if reports != 40 {
		t.Errorf("Ann was granted %d reports, want the 40 of her plan", reports)
	}
	app.mustPost("/v1/reservations/"+reservation.ID+"/settle", "", `{"cost": 20}`)
	app.stop()
	for _, want := range []struct {
		policy, key string
		remaining   int64
	}{
		{"orders", "http", 1_000_000 - load.httpOrders.Load()},
		{"orders", "sdk", 1_000_000 - load.sdkOrders.Load()},
		{"monthly", "sdk", 1_000_000 - load.sdkLeased.Load()},
		{"reports", "bob", 7},
		{"credits", "ann", 500 - 2*100 - 20},
	} {
		got := app.mustPost("/v1/peek", "", fmt.Sprintf(`{"policy": %q, "key": %q}`, want.policy, want.key))
		if got.Remaining != want.remaining {
			t.Errorf("%s of %s: %d remain, want %d", want.policy, want.key, got.Remaining, want.remaining)
		}
	}
	t.Logf("admitted %d requests over HTTP, and %d and %d in the SDK", load.httpOrders.Load(), load.sdkOrders.Load(), load.sdkLeased.Load())
	r.mustExecute(shellBlock("tkcoord status --addr 192.0.2.2 --token-file operator.token || [ $? = 3 ]"))
}

// A growthLoad counts the admitted requests of all instances of an application.
type growthLoad struct {
	*reader
	httpOrders, sdkOrders, sdkLeased atomic.Int64
	idempotencyKeys                  atomic.Int64
}

func (l *growthLoad) newIdempotencyKey() string {
	return fmt.Sprint("request-", l.idempotencyKeys.Add(1))
}

// awaitProgress waits until further requests of each kind have been admitted.
func (l *growthLoad) awaitProgress() {
	l.t.Helper()
	for _, count := range []*atomic.Int64{&l.httpOrders, &l.sdkOrders, &l.sdkLeased} {
		before := count.Load()
		within(l.t, "the application is served", func() bool { return count.Load() >= before+2 || l.t.Failed() })
	}
	if l.t.Failed() {
		l.t.FailNow()
	}
}

// A growthInstance is one instance of the application.
type growthInstance struct {
	t     *testing.T
	urls  []string
	token string
	http  *http.Client
	// stop waits for the requests in flight, and returns the SDK's leases.
	stop func()
}

// growthPatience is the timeout of the application's calls. It is far above the clients' defaults, because the machine may be busy.
const growthPatience = 30 * time.Second

// deploy starts an instance with the application's token and the variables in settings, which has one NAME=VALUE in each line.
// The instance sends requests until it is stopped, and fails the test if one is not admitted.
func (l *growthLoad) deploy(settings string) *growthInstance {
	t, env := l.t, map[string]string{}
	for line := range strings.FieldsSeq(localize(t, l.replacer, "the application's settings", settings)) {
		name, value, _ := strings.Cut(line, "=")
		env[name] = value
	}
	readFile := func(path string) []byte {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	cfg := edge.Config{
		Addresses: strings.Split(env["TKCOORD_ADDR"], ","), Logger: textLog(&output{}), UnavailableAfter: growthPatience,
		TokenFile: filepath.Join(l.dir, l.replacer.Replace("192.0.2.1"), l.replacer.Replace("/var/lib/tkcoord"), "app.token"),
	}
	authorities := x509.NewCertPool()
	if name := env["TKCOORD_TLS_CA"]; name != "" {
		cfg.TLSFiles.CA = filepath.Join(l.dir, name)
		authorities.AppendCertsFromPEM(readFile(cfg.TLSFiles.CA))
	}
	e, err := edge.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	app := &growthInstance{
		t: t, urls: strings.Split(env["TKCOORD_URLS"], ","), token: strings.TrimSpace(string(readFile(cfg.TokenFile))),
		http: &http.Client{Timeout: growthPatience, Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities}}},
	}
	t.Cleanup(app.http.CloseIdleConnections)

	var senders sync.WaitGroup
	var isStopped atomic.Bool
	keepSending := func(admitted *atomic.Int64, send func() (isAllowed bool, err error)) {
		senders.Go(func() {
			for ; !isStopped.Load(); time.Sleep(20 * time.Millisecond) {
				if isAllowed, err := send(); !isAllowed {
					t.Errorf("a request of the instance for %s was not admitted: %v", app.urls, err)
					return
				}
				admitted.Add(1)
			}
		})
	}
	keepSending(&l.httpOrders, func() (bool, error) {
		res, err := app.post("/v1/check", l.newIdempotencyKey(), `{"policy": "orders", "key": "http"}`)
		return res.Allowed, err
	})
	for policy, admitted := range map[string]*atomic.Int64{"orders": &l.sdkOrders, "monthly": &l.sdkLeased} {
		keepSending(admitted, func() (bool, error) {
			decision, err := e.Limiter(policy).Check(context.Background(), "sdk", 1)
			return decision.Allowed, err
		})
	}
	app.stop = sync.OnceFunc(func() {
		isStopped.Store(true)
		senders.Wait()
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(app.stop)
	l.awaitProgress()
	return app
}

// A growthResponse has the fields of the HTTP API's responses that the test reads.
type growthResponse struct {
	Allowed   bool
	Remaining int64
	ID        string
}

// post sends a request to one node after the other, until a node responds with a status below 500, as the client packages do.
func (a *growthInstance) post(path, idempotencyKey, body string) (result growthResponse, err error) {
	for attempt, start := 0, time.Now(); time.Since(start) < growthPatience; attempt++ {
		var status int
		var text []byte
		status, text, err = a.postOnce(a.urls[attempt%len(a.urls)]+path, idempotencyKey, body)
		isDenial := status == http.StatusTooManyRequests && bytes.Contains(text, []byte(`"allowed":false`))
		if err == nil && (status == http.StatusOK || isDenial) {
			return result, json.Unmarshal(text, &result)
		}
		isFinal := err == nil && status < http.StatusInternalServerError
		err = errors.Join(err, fmt.Errorf("status %d: %s", status, text))
		if isFinal {
			break
		}
		time.Sleep(25 * time.Millisecond)
	}
	return result, err
}

func (a *growthInstance) postOnce(url, idempotencyKey, body string) (status int, text []byte, err error) {
	req, err := http.NewRequest(http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	req.Header.Set("Authorization", "Bearer "+a.token)
	if idempotencyKey != "" {
		req.Header.Set("Idempotency-Key", idempotencyKey)
	}
	res, err := a.http.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer res.Body.Close()
	text, err = io.ReadAll(res.Body)
	return res.StatusCode, text, err
}

func (a *growthInstance) mustPost(path, idempotencyKey, body string) growthResponse {
	a.t.Helper()
	res, err := a.post(path, idempotencyKey, body)
	if err != nil {
		a.t.Fatalf("POST %s %s: %v", path, body, err)
	}
	return res
}
