package cli

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// newProductionReader returns a reader who has followed the production tutorial, and has then given the nodes
// the token in shop.token, with the role edge. The reader's terminal still has the operator's variables.
func newProductionReader(t *testing.T) *reader {
	if runtime.GOOS != "linux" || testing.Short() {
		t.Skip("starts processes at addresses of 127.0.0.0/8, which only Linux has")
	}
	r := newReader(t)
	r.mustExecute(slices.DeleteFunc(clusterBlocks(t, productionPage), func(b block) bool { return b.notRun != "" })...)
	r.mustExecute(shellBlock(`head -c 24 /dev/urandom | base64 > shop.token
head -c 24 /dev/urandom | base64 > billing.token
echo "- {name: shop, role: edge, token: '$(cat shop.token)'}" >> callers.yaml
echo "- {name: billing, role: support, token: '$(cat billing.token)'}" >> callers.yaml
for ip in 192.0.2.1 192.0.2.2 192.0.2.3; do scp callers.yaml $ip:/etc/tkcoord/; done`))
	for node := 1; node <= 3; node++ {
		check := shellBlock(fmt.Sprintf(`curl -sf --cacert tls/ca.pem -H "Authorization: Bearer $(cat shop.token)" `+
			`https://192.0.2.%d:7705/v1/check -d '{"policy": "api", "key": "probe"}'`, node))
		within(t, "a node accepts the token", func() bool { return r.execute(&check) == nil })
	}
	return r
}

func shellBlock(text string) block { return block{page: "the test", lang: "sh", text: text + "\n"} }

func outputBlock(text string) block {
	return block{page: "the test", text: text, directives: directives{output: true}}
}

func (r *reader) mustExecute(blocks ...block) {
	r.t.Helper()
	for i := range blocks {
		if err := r.execute(&blocks[i]); err != nil {
			r.t.Fatal(err)
		}
	}
}

// The command and the SDK need only the CA and a token to use nodes with TLS, and still verify the nodes.
func TestTokenWithoutCertificate(t *testing.T) {
	t.Parallel()
	r := newProductionReader(t)
	r.mustExecute(shellBlock(`tkcoord check monthly ann --token-file shop.token --timeout 30s
tkcoord status --token-file shop.token          # the token replaces the operator's certificate: exit code 1
TKCOORD_TOKEN=$(cat shop.token) tkcoord status  # exit code 1
TKCOORD_TOKEN=$(cat shop.token) tkcoord key set monthly bob --limit 1 --tls-dir tls --timeout 30s
unset TKCOORD_TLS_DIR
tkcoord cert ca --dir other
export TKCOORD_TLS_CA=tls/ca.pem TKCOORD_TIMEOUT=30s
head -c 24 /dev/urandom | base64 > wrong.token
tkcoord check monthly ann --token-file shop.token
TKCOORD_TOKEN=$(cat shop.token) tkcoord check monthly ann
tkcoord check monthly ann                                                # no token: exit code 2
tkcoord check monthly ann --token-file wrong.token                       # exit code 1
tkcoord key set monthly ann --limit 1 --token-file shop.token            # not the token's role: exit code 1
tkcoord check monthly ann --token-file shop.token --tls-ca other/ca.pem  # exit code 1`))

	open := func(ca, token string) *edge.Limiter {
		e, err := edge.Open(t.Context(), edge.Config{
			Addresses: []string{r.replacer.Replace("192.0.2.1:7700")}, Logger: textLog(&output{}),
			TLSFiles: edge.TLSFiles{CA: filepath.Join(r.dir, ca)}, TokenFile: filepath.Join(r.dir, token),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { e.Close() })
		return e.Limiter("monthly")
	}
	if open("tls/ca.pem", "wrong.token").Allow(t.Context(), "ann", 1) {
		t.Error("an edge with an unknown token was served")
	}
	limiter := open("other/ca.pem", "shop.token")
	if limiter.Allow(t.Context(), "ann", 1) {
		t.Error("an edge sent its token to a node of another authority")
	}
	r.mustExecute(shellBlock("cp tls/ca.pem other/ca.pem"))
	within(t, "the edge is served once its file has the right CA", func() bool { return limiter.Allow(t.Context(), "ann", 1) })
}

// productionRuns says how to run each Go program of examples/.
var productionRuns = map[string]struct {
	page     string // Its first saved file has the program's policies, if the samples of tkcoord dev do not.
	isServer bool   // The program runs while command does.
	command  string
	output   string
}{
	"web":         {"", true, "curl -s http://127.0.0.1:8080/", "welcome"},
	"concurrency": {"", true, "curl -s http://127.0.0.1:8080/", "42"},
	"plans": {
		"docs/developers/go.md", true, "curl -s http://127.0.0.1:8080/{report,usage}", "report for anonymous\n" + `..."used":1}`,
	},
	"prices": {"docs/reference/go-sdk.md", false, "go run ./examples/prices", "10000 tokens: BELOW_PRICE\n100 tokens: allowed"},
	"fenced": {"", false, "TKCOORD_TLS_DIR= tkcoord lock deploy -- go run ./examples/fenced state.db v2", "deployed v2"},

	"quickstart": {"docs/developers/quickstart.md", false, "go run ./examples/quickstart", "allowed, remaining: 0\ndenied: LIMIT"},

	"sites": {sitesPage, true, "curl -s http://127.0.0.1:8080/quote", "admitted by a cluster"},

	"subscriptions": {"docs/developers/subscriptions.md", true, sendPayment, `..."topped_up": 500...`},
}

// sendPayment sends a signed event to examples/subscriptions, and shows the customer's balance.
const sendPayment = `now=$(date +%s) event='{"object": "event", "data": {"object": {"customer": "acme"}}}'
signature=$(printf %s "$now.$event" | openssl dgst -sha256 -hmac whsec_test | sed 's/.* //')
curl -sf -H "Stripe-Signature: t=$now,v1=$signature" -d "$event" http://127.0.0.1:8080/stripe
tkcoord key get balance acme -o json | grep topped_up`

// startStripe starts a stand-in for Stripe's API, at which the customer acme has one payment and no subscription. It returns its URL.
func startStripe(t *testing.T) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		payment := ""
		if r.URL.Path == "/v1/payment_intents" {
			payment = fmt.Sprintf(`{"id": "pi_1", "status": "succeeded", "created": %d, "metadata": {"units": "500"}}`, time.Now().Unix())
		}
		fmt.Fprintf(w, `{"object": "list", "data": [%s]}`, payment)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// Each Go program of examples/ runs unchanged against the cluster of the production tutorial, with a token.
func TestExamplesInProduction(t *testing.T) {
	t.Parallel()
	paths, _ := filepath.Glob("../../../../examples/*/main.go") // The pattern is valid.
	if len(paths) != len(productionRuns) {
		t.Fatalf("productionRuns must have one entry for each of %q", paths)
	}
	if !*long {
		t.Skip("only with -long: it compiles each example")
	}
	r := newProductionReader(t)
	r.write("samples.yaml", string(samplePolicies), 0o644)
	r.mustExecute(
		shellBlock("tkcoord policy apply -f samples.yaml --yes"),
		shellBlock("go run ./examples/prices  # The operator's certificate is not used: exit code 1"),
		outputBlock("... TKCOORD_TLS_DIR is only for ..."),
	)
	for _, path := range paths {
		name := filepath.Base(filepath.Dir(path))
		run, ok := productionRuns[name]
		if !ok {
			t.Fatalf("productionRuns has no entry for %s", name)
		}
		if run.page != "" {
			blocks := blocksOf(t, run.page)
			policies := blocks[slices.IndexFunc(blocks, func(b block) bool { return b.saved != "" })]
			r.mustExecute(policies, shellBlock("tkcoord policy apply --yes -f "+policies.saved))
		}
		credentials := "TKCOORD_TLS_CA=tls/ca.pem TKCOORD_TOKEN_FILE=shop.token "
		if name == "subscriptions" {
			credentials += "TKCOORD_TOKEN_FILE=billing.token STRIPE_API_KEY=sk_test STRIPE_WEBHOOK_SECRET=whsec_test "
			credentials += "STRIPE_API_URL=" + startStripe(t) + " "
		}
		command, want := shellBlock(credentials+run.command), outputBlock(run.output)
		if run.isServer {
			command = shellBlock(run.command)
			server := shellBlock(credentials + "go run ./examples/" + name)
			server.answers, want.stops = "127.0.0.1:8080", server.text
			r.mustExecute(server)
		}
		r.mustExecute(command, want)
	}
}
