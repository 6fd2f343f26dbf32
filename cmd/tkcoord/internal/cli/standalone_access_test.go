package cli

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/internal/ports"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/testing/catest"
)

func TestStandaloneNeedsTokenForEveryCall(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"), "--pprof=true", "--envoy", ports.Must(t))
	n.startReady()
	n.wantRemaining("reports", 9)

	served := 0
	for _, address := range []string{n.at["grpc"], n.at["envoy"]} {
		protoregistry.GlobalFiles.RangeFiles(func(file protoreflect.FileDescriptor) bool {
			for i := range file.Services().Len() {
				if service := file.Services().Get(i); service.FullName() != "grpc.health.v1.Health" {
					served += wantUnauthenticated(t, address, service)
				}
			}
			return true
		})
	}
	if served < 60 {
		t.Errorf("only %d methods were tried", served)
	}

	probes, api := "http://"+n.at["http"], "http://"+n.api
	app, operator := n.token("app"), n.token("operator")
	for _, c := range []struct {
		url, token string
		want       int
	}{
		{probes + "/healthz", "", http.StatusOK},
		{probes + "/metrics", "", http.StatusUnauthorized},
		{probes + "/metrics", app + "x", http.StatusUnauthorized},
		{probes + "/metrics", app, http.StatusForbidden},
		{probes + "/metrics", operator, http.StatusOK},
		{probes + "/debug/pprof/cmdline", "", http.StatusUnauthorized},
		{probes + "/debug/pprof/profile", app, http.StatusForbidden},
		{probes + "/debug/pprof/trace", "", http.StatusUnauthorized},
		{api + "/v1/policies", "", http.StatusUnauthorized},
		{api + "/v1/policies", app, http.StatusForbidden},
		{api + "/v1/policies", operator, http.StatusOK},
	} {
		if code, body := requestWithToken(t, nil, http.MethodGet, c.url, c.token, ""); code != c.want {
			t.Errorf("GET %s: got %d %.100s, want %d", c.url, code, body, c.want)
		}
	}
	if code, _ := n.check("", "reports"); code != http.StatusUnauthorized {
		t.Errorf("a check without a token: got %d", code)
	}
	n.wantRemaining("reports", 8)

	// A new token in the file revokes the old one.
	if err := os.WriteFile(filepath.Join(n.data, "app.token"), []byte("a-new-token-for-the-app\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	within(t, "the old token is refused", func() bool {
		code, _ := n.check(app, "no-such-policy")
		return code == http.StatusUnauthorized
	})
	n.wantRemaining("reports", 7)
	if err := os.Remove(filepath.Join(n.data, "app.token")); err != nil {
		t.Fatal(err)
	}
	awaitFinding(t, n.asOperator(), severityFail, checkFiles, "--app-token-file is invalid")
}

// wantUnauthenticated calls each method of a service without a token, and returns the number of those that the address serves.
func wantUnauthenticated(t *testing.T, address string, service protoreflect.ServiceDescriptor) (served int) {
	t.Helper()
	conn := dialPlain(t, address)
	defer conn.Close()
	for i := range service.Methods().Len() {
		method := fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(i).Name())
		var err error
		within(t, method+" is not throttled", func() bool {
			err = conn.Invoke(t.Context(), method, &emptypb.Empty{}, &emptypb.Empty{})
			return status.Code(err) != codes.ResourceExhausted && status.Code(err) != codes.Unavailable
		})
		if status.Code(err) == codes.Unauthenticated {
			served++
		} else if status.Code(err) != codes.Unimplemented {
			t.Errorf("%s without a token: got %v", method, err)
		}
	}
	return served
}

func TestStandaloneTakesGivenTokens(t *testing.T) {
	t.Parallel()
	const app, operator, reader = "the-token-of-the-app", "the-token-of-the-operator", "the-token-of-the-reader"
	const ofEdges, billing = "the-token-of-the-edges", "the-token-of-the-billing"
	n := newStandalone(t, dailyLimits("reports 10"), "--operator-token-file", fileOf(t, "token", operator+"\n"),
		"--callers", fileOf(t, "callers.yaml", "- {name: board, role: reader, token: "+reader+"}"))
	n.env = []string{"TKCOORD_APP_TOKEN=" + app, "TKCOORD_EDGE_TOKEN=" + ofEdges, "TKCOORD_BILLING_TOKEN=" + billing}
	n.startReady()
	statuses := map[string]int{
		app: http.StatusOK, ofEdges: http.StatusOK, operator: http.StatusOK, reader: http.StatusForbidden, billing: http.StatusForbidden,
	}
	for token, want := range statuses {
		if code, body := n.check(token, "reports"); code != want {
			t.Errorf("a check with %s: got %d %s, want %d", token, code, body, want)
		}
	}
	e, err := edge.Open(t.Context(), edge.Config{Addresses: []string{n.at["grpc"]}, Token: app, UnavailableAfter: testTimeout})
	if err != nil {
		t.Fatal(err)
	}
	decision, err := e.Limiter("reports").Check(t.Context(), "bob", 1)
	if err := errors.Join(err, e.Close()); err != nil || !decision.Allowed {
		t.Errorf("the Go SDK with the application's token: got %+v and %v", decision, err)
	}
	if generated, _ := filepath.Glob(filepath.Join(n.data, "*.token")); len(generated) > 0 {
		t.Errorf("the node has generated %v", generated)
	}

	// Without --standalone, a node would serve the same data to everyone.
	n.kill()
	forgetful := &child{t: t, name: "node-1", args: []string{"--data", n.data}}
	forgetful.run()
	defer forgetful.kill()
	if code := forgetful.wait(); code != exitUsage || !strings.Contains(forgetful.out.String(), "add --standalone") {
		t.Errorf("the node ended with %d, want a refusal: %s", code, forgetful.out)
	}
}

func TestStandaloneInsecure(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, dailyLimits("reports 10"), "--insecure=true")
	n.startReady()
	if code, body := n.check("", "reports"); code != http.StatusOK {
		t.Errorf("a check without a token: got %d %s", code, body)
	}
	d, _ := runDoctor(t, "--addr", n.at["grpc"])
	d.wants(t, severityWarn, checkAccess, "every user of this machine", "without --insecure")
}

func TestDoctorJudgesEachListener(t *testing.T) {
	type listener = tkcoordv1.Listener
	for _, c := range []struct {
		listener *listener
		want     string
	}{
		{&listener{Name: "api", Address: "[::]:7705"}, "whoever reaches --api [::]:7705 may change limits"},
		{&listener{Name: "raft", Address: "192.0.2.1:7701"}, "whoever reaches --raft 192.0.2.1:7701"},
		{&listener{Name: "envoy", Address: "0.0.0.0:7704"}, "whoever reaches --envoy 0.0.0.0:7704 may use up budgets"},
		{&listener{Name: "api", Address: "192.0.2.1:7705", Authenticates: true}, "TLS is off at --api 192.0.2.1:7705"},
		{&listener{Name: "http", Address: "[::]:7703", Authenticates: true}, "--http [::]:7703 has no TLS"},
		{&listener{Name: "api", Address: "127.0.0.1:7705"}, "every user of this machine"},
		{&listener{Name: "api", Address: "[::]:7705", Authenticates: true, Encrypted: true}, ""},
		{&listener{Name: "api", Address: "[::1]:7705", Authenticates: true}, ""},
	} {
		var d diagnosis
		local := &listener{Name: "grpc", Address: "127.0.0.1:7700", Authenticates: true}
		facts := &tkcoordv1.DiagnosticsResponse{RolesEnforced: true, Listeners: []*listener{local, c.listener}}
		if c.listener.Name == "http" { // Without a certificate, the warning about the APIs covers all tokens.
			facts.Certificates = []*tkcoordv1.CertificateExpiry{{Certificate: "own"}}
		}
		d.examineAccess([]*nodeFacts{{StatusResponse: &tkcoordv1.StatusResponse{NodeId: "a"}, DiagnosticsResponse: facts}})
		if c.want == "" {
			d.wants(t, severityOK, checkAccess)
		} else {
			d.wants(t, severityWarn, checkAccess, c.want)
		}
	}
}

// The test must not listen beyond loopback, so it gives the warnings the addresses that such a node would have.
func TestStandaloneWarnsWithoutTLS(t *testing.T) {
	exposed, local := &net.TCPAddr{IP: net.IPv6unspecified}, &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}
	warnings := func(change func(*serveOptions), addresses ...net.Addr) string {
		o := defaultServeOptions()
		o.standalone.isOn, o.access.appToken.text = true, "the-token-of-the-app"
		change(&o)
		var log strings.Builder
		o.logWarnings(textLog(&log), addresses, nil)
		return log.String()
	}
	if got := warnings(func(*serveOptions) {}, local, exposed, nil); !strings.Contains(got, "can copy a token") {
		t.Errorf("with an open API and no TLS, got the warnings %q", got)
	}
	quiet := warnings(func(*serveOptions) {}, local, local, nil) + warnings(func(o *serveOptions) { o.tls.Cert = "cert.pem" }, exposed)
	if quiet != "" {
		t.Errorf("on loopback or with TLS, got the warnings %q", quiet)
	}
}

func TestStandaloneWithServerCertificate(t *testing.T) {
	t.Parallel()
	files := catest.Node(t, t.TempDir(), "any-name", "127.0.0.1")
	n := newStandalone(t, dailyLimits("reports 10"), "--tls-cert", files.Cert, "--tls-key", files.Key)
	n.startReady()
	roots, err := pki.ReadPool(files.CA)
	if err != nil {
		t.Fatal(err)
	}
	config := &tls.Config{RootCAs: roots, GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		t.Error("the node asks for a client certificate, for which a browser would prompt its user")
		return &tls.Certificate{}, nil
	}}
	for token, want := range map[string]int{n.token("app"): http.StatusOK, "": http.StatusUnauthorized} {
		const check = `{"key": "ann", "policy": "reports"}`
		code, body := requestWithToken(t, config, http.MethodPost, "https://"+n.api+"/v1/check", token, check)
		if code != want {
			t.Errorf("got %d %s, want %d", code, body, want)
		}
	}
	d, _ := runDoctor(t, append(n.asOperator(), "--tls-ca", files.CA)...)
	d.wants(t, severityOK, checkFiles)
	d.wants(t, severityOK, checkAccess)
	d, _ = runDoctor(t, "node", "--standalone", "--data", n.data, "--grpc", n.at["grpc"], "--http", n.at["http"], "--api", n.api,
		"--tls-cert", files.Cert, "--tls-key", files.Key)
	d.wants(t, severityOK, checkPorts, "the node is running")

	if runtime.GOOS == "linux" { // Other systems ignore SSL_CERT_FILE.
		cmd := exec.Command(os.Args[0], append([]string{"status", "--tls-ca", "system"}, n.asOperator()...)...)
		cmd.Env = append(os.Environ(), asProgram+"=1", "SSL_CERT_FILE="+files.CA)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("status with the system's authorities: %v: %s", err, out)
		}
	}
}

func TestStandaloneHasATokenForBilling(t *testing.T) {
	t.Parallel()
	n := newStandalone(t, "version: 2\npolicies: {reports: {limit: 1, period: month, plans: {pro: {limit: 9}}}}")
	n.startReady()
	as := func(caller string, args ...string) result {
		return tkcoord(t, append(args, "--addr", n.at["grpc"], "--token-file", filepath.Join(n.data, caller+".token"))...)
	}
	as("app", "key", "set", "reports", "ann", "--plan", "pro").wants(t, exitFailed, `.*needs the role .*support.*\n`)
	as("billing", "key", "set", "reports", "ann", "--plan", "pro").wants(t, exitDone, "")
	as("billing", "policy", "delete", "reports", "--yes").wants(t, exitFailed, `.*needs the role .*operator.*\n`)
}
