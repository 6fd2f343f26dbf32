package cli

import (
	"context"
	"crypto/x509"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/ports"
)

// consolePage returns the HTML of a page of the console, as the operator sees it.
func (n *standaloneChild) consolePage(path string) string {
	n.t.Helper()
	code, page := requestWithToken(n.t, nil, http.MethodGet, "http://"+n.api+path, n.token("operator"), "")
	if code != http.StatusOK {
		n.t.Fatalf("%s: got the status %d", path, code)
	}
	return page
}

func TestBrokenIntegrationIsVisible(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	n.startReady()
	for range 20 {
		for _, body := range []string{
			`{"policy": "reprots", "key": "ann"}`, `{"policy": "reports", "key": "ann", "plan": "gold"}`,
			`{"policy": "reports", "user": "ann"}`,
		} {
			requestWithToken(t, nil, http.MethodPost, "http://"+n.api+"/v1/check", n.token("app"), body)
		}
	}
	mistakes := []string{"reprots", "or add it to the policies", "gold", "or add the plan", "body.user"}
	d, _ := runDoctor(t, n.asOperator()...)
	d.wants(t, severityWarn, checkRefused, "app (edge) from 127.0.0.1:", "20 invalid calls of POST /v1/check", "reprots")
	wantSays(t, n.operate("doctor", "refused"), exitNo, mistakes...)
	wantSays(t, n.operate("top"), exitDone, append(mistakes, "app from 127.0.0.1:", "20 failed calls")...)
	wantInOutput(t, n.consolePage("/"), append(mistakes, "Failed calls from app")...)
	log := n.awaitOutput(0, `invalid request.*body.user.*\n`)
	wantInOutput(t, log, append(mistakes, "caller.name=app")...)
	if lines := strings.Count(log, "invalid request"); lines >= 20 { // A slow machine may reach further minutes.
		t.Errorf("the log has %d lines about 3 mistakes", lines)
	}
}

func TestStandaloneFeelsLikeOneProgram(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10")+"  leased: { limit: 1000, period: day, leasing: {} }\n")
	clusterTerms := regexp.MustCompile(`(?i)\bterm\b|region|follower|candidate|leader|leading|election|voter|raft|level=WARN`)
	tags := regexp.MustCompile(`<[^>]*>`)
	for range 2 {
		n.startReady()
		said := n.out.String()
		wantInOutput(t, said, "The console is at http://"+n.api+"/", "TKCOORD_URLS=http://"+n.api,
			"TKCOORD_TOKEN_FILE="+filepath.Join(n.data, "app.token"))
		if term := clusterTerms.FindString(said); term != "" {
			t.Errorf("the start mentions %q", term)
		}
		for _, path := range []string{"/", "/console/policies", "/console/policy?name=leased", "/console/key?key=ann", "/console/history"} {
			if term := clusterTerms.FindString(tags.ReplaceAllString(n.consolePage(path), " ")); term != "" {
				t.Errorf("%s mentions %q", path, term)
			}
		}
		n.kill()
	}
}

func TestMissingTokenIsExplainedForEachClient(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"))
	n.startReady()
	_, body := n.check("", "reports")
	wantInOutput(t, body, "the call has no token; send the header", "Authorization: Bearer TOKEN")
	wantSays(t, tkcoord(t, "check", "reports", "ann", "--addr", n.at["grpc"], "--timeout", testTimeout.String()), exitFailed,
		"the call has no token (give a token with --token-file")

	cfg := edge.DefaultConfig()
	cfg.Addresses = []string{n.at["grpc"]}
	e, err := edge.Open(t.Context(), cfg)
	if err == nil {
		defer e.Close()
		_, err = e.Limiter("reports").Check(t.Context(), "ann", 1)
	}
	if err == nil || !strings.Contains(err.Error(), "the call has no token; set Config.TokenFile") {
		t.Errorf("the Go SDK returns %v", err)
	}
	wantSays(t, n.operate("top"), exitDone, "anonymous from 127.0.0.1:", "the call has no token")
}

func TestPrintedHostIsInTheCertificate(t *testing.T) {
	for want, certificate := range map[string]*x509.Certificate{
		"127.0.0.1":          {DNSNames: []string{"limits.example.com"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}},
		"limits.example.com": {DNSNames: []string{"*.example.com", "limits.example.com"}},
		"192.0.2.1":          {DNSNames: []string{"node-1.prod.tkcoord"}, IPAddresses: []net.IP{net.IPv4(192, 0, 2, 1)}},
	} {
		if got := certifiedHost(certificate, "127.0.0.1"); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestMistakesOfEnvoyAreVisible(t *testing.T) {
	t.Parallel()
	listener := ports.Must(t)
	n := newStandalone(t, dailyLimits("reports 10"), "--envoy", listener)
	n.startReady()
	conn, err := grpc.NewClient(listener, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	entries := []*envoyv1.Entry{{Key: "user", Value: []byte("ann")}}
	req := &envoyv1.RateLimitRequest{Domain: "lmm", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
	call := func(ctx context.Context) error {
		return conn.Invoke(ctx, envoyv1.ShouldRateLimit, req, new(envoyv1.RateLimitResponse))
	}
	withToken := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer "+n.token("app"))
	within(t, "the node serves Envoy", func() bool { return call(withToken) == nil })
	if call(t.Context()) == nil {
		t.Error("a call without a token has succeeded")
	}
	wantSays(t, n.operate("top"), exitDone, "app from 127.0.0.1:", `the domain "lmm" has no rules`, "initial_metadata")
}
