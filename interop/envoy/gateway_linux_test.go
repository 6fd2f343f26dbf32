package envoy

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

var (
	withGateway    = flag.Bool("gateway", false, "run the real Envoy Gateway, which needs root")
	gatewayProgram = flag.String("envoy-gateway", "", "the program of Envoy Gateway; by default it is built, which takes several minutes")
)

const (
	gatewayVersion = "1.9.1"
	gatewayGuide   = "docs/operators/envoy-gateway.md"
	// relayIP is where the gateway's Envoy finds the relay. The controller wants the port 8081 too,
	// but does without it.
	relayIP = "127.0.0.9"
	// insideVariable is set in the namespaces, to the directory that the test may use there.
	insideVariable = "TKTEST_GATEWAY_DIR"
)

// enterNamespaces prepares new namespaces, and then runs its arguments in them. The network has
// only loopback. The root directory is new too, because the gateway's Envoy expects /certs.
const enterNamespaces = `set -e
ip link set lo up
work=$` + insideVariable + `
printf '127.0.0.1 localhost envoy-gateway\n` + relayIP + ` envoy-ratelimit.envoy-gateway-system.svc.cluster.local\n' >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts
mkdir "$work/root"
mount -t tmpfs tmpfs "$work/root"
mount --make-unbindable "$work/root"
for d in /*; do
	if [ -L "$d" ]; then cp -P "$d" "$work/root"; elif [ -d "$d" ] && [ "$d" != /certs ]; then
		mkdir "$work/root$d"
		mount --rbind "$d" "$work/root$d"
	fi
done
ln -s "$work/config/certs/envoy" "$work/root/certs"
exec unshare --root "$work/root" --wd "$PWD" "$@"
`

// TestGateway follows docs/operators/envoy-gateway.md with the real Envoy Gateway in standalone
// mode. It installs the programs, and then runs itself again without a network.
func TestGateway(t *testing.T) {
	if !*withGateway {
		t.Skip("needs -gateway")
	}
	if dir := os.Getenv(insideVariable); dir != "" {
		testGateway(t, dir)
		return
	}
	envoyProgram(t)
	if *gatewayProgram == "" {
		// The gateway's speed does not matter, and without optimizations it builds much faster.
		*gatewayProgram = installed(t, "envoy-gateway-"+gatewayVersion, func(dir string) []string {
			return []string{
				"env", "GOBIN=" + dir, "GOFLAGS=", "CGO_ENABLED=0", "go", "install", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w",
				"github.com/envoyproxy/gateway/cmd/envoy-gateway@v" + gatewayVersion,
			}
		}) + "/envoy-gateway"
	}
	program := tkcoord(t)
	if left := time.Until(time.Now().Truncate(24 * time.Hour).Add(24 * time.Hour)); left < 5*time.Minute {
		time.Sleep(left) // The test counts within one day.
	}
	dir, err := os.MkdirTemp("", "tkcoord-gateway-")
	check(t, err)
	defer os.RemoveAll(dir)
	cmd := exec.CommandContext(t.Context(), "unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc",
		"sh", "-c", enterNamespaces, "sh", os.Args[0], "-test.run=^TestGateway$", "-test.v", "-test.timeout=8m",
		"-gateway", "-envoy-gateway="+*gatewayProgram, "-tkcoord="+program)
	cmd.Env = append(os.Environ(), insideVariable+"="+dir)
	out, err := cmd.CombinedOutput()
	t.Logf("in the namespaces:\n%s", out)
	check(t, err)
}

// helmValues has the parts of the guide's values that apply in standalone mode.
type helmValues struct {
	Config struct {
		EnvoyGateway struct {
			RateLimit map[string]any `yaml:"rateLimit"`
			Provider  struct {
				Kubernetes struct {
					Deployment struct {
						Container struct {
							Env []struct{ Name, Value string }
						}
					} `yaml:"rateLimitDeployment"`
				}
			}
		} `yaml:"envoyGateway"`
	}
}

// An installation is Envoy Gateway with a relay and a cluster.
type installation struct {
	*cluster
	work    string
	values  helmValues
	backend *httptest.Server
	// users counts the users that awaitLimit has made up.
	users int
}

func testGateway(t *testing.T, work string) {
	g := &installation{cluster: startCluster(t, true, "version: 2\npolicies: {other: {limit: 1, period: 1h}}"), work: work}
	check(t, yaml.Unmarshal([]byte(block(t, gatewayGuide, "values.yaml")), &g.values))
	g.backend = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("x-tokens", "400") }))
	defer g.backend.Close()
	run(t, work, *gatewayProgram, "certgen", "--local", "--config-home", work+"/config")
	limit := block(t, gatewayGuide, "limit.yaml")
	g.writeResources(limit)
	relay := g.startRelay()
	controller := g.startController()
	g.awaitRelay()
	g.awaitLimit("/api", "5")

	t.Log("each kind of rule denies at its count")
	g.wantAdmitted("/api", "ann", 5)
	g.wantAdmitted("/cidr", "ann", 3)
	g.wantAdmitted("/shared", "ann", 2)
	g.wantAdmitted("/shared-too", "ann", 0)
	g.wantAdmitted("/override", "ann", 4)
	for i := range 4 { // Envoy reports a cost after the response.
		want := max(0, 1000-400*i)
		await(t, fmt.Sprint(want, " tokens remain"), func() bool { return g.remainingTokens() == want })
		if res, _ := get("127.0.0.1:10080/llm", "x-user", "ann"); (res.StatusCode == http.StatusOK) != (want > 0) {
			t.Fatalf("with %d tokens left, the status is %d", want, res.StatusCode)
		}
	}
	g.operate(block(t, gatewayGuide, "key.sh"))
	g.wantAdmitted("/api", "ann", 2)
	if n := metric(relayIP+":19002/metrics", "tkcoord_gateway_rejected_rules"); n != 0 {
		t.Errorf("%v rules are rejected", n)
	}

	t.Log("edits reset no count")
	g.wantAdmitted("/api", "bob", 5)
	hasRule := func() bool {
		rules := g.operate("tkcoord policy get envoy-gateway:main:default:eg:http/")
		return strings.Contains(rules, "api/rule/0/match/0/+/rule-0-match-0/day")
	}
	for _, edit := range []struct{ text, limit string }{
		{"", ""},
		{strings.Replace(limit, "type: Distinct", `type: RegularExpression, value: "("`, 1), ""},
		{strings.Replace(limit, "requests: 5, unit: Day", "requests: 6, unit: Hour", 1), "6"},
	} {
		g.writeResources(edit.text)
		g.awaitLimit("/api", edit.limit)
		await(t, "the relay has removed the rule", func() bool { return !hasRule() })
		g.writeResources(limit)
		await(t, "the relay has restored the rule", hasRule)
		g.awaitLimit("/api", "5")
		g.wantAdmitted("/api", "bob", 0)
	}

	t.Log("restarts and --prune reset no count")
	check(t, controller.Stop(t.Context()))
	check(t, relay.Stop(t.Context()))
	g.operate(`echo 'policies: {api: {limit: 1, period: 1h}}' | tkcoord policy apply -f - --prune --yes`)
	g.writeResources(strings.Replace(limit, "requests: 5", "requests: 8", 1))
	check(t, relay.Start())
	g.awaitRelay()
	check(t, controller.Start())
	g.awaitLimit("/api", "8")
	g.wantAdmitted("/api", "bob", 3)
	g.wantAdmitted("/shared", "ann", 0)

	t.Log("the relay demands the gateway's certificates, and reloads those of both sides")
	run(t, work, *gatewayProgram, "certgen", "--local", "--config-home", work+"/stranger")
	if g.isAccepted(work+"/stranger") || !g.isAccepted(work+"/config") {
		t.Error("the relay accepts another authority, or refuses that of the gateway")
	}
	g.operate("tkcoord cert revoke tls/client-main.pem --dir tls --yes")
	g.awaitOutage()
	g.issueCertificate()
	g.awaitLimit("/api", "8")

	t.Log("a frozen node and a killed leader are avoided")
	leader := g.find(leads)
	follower := &g.nodes[0]
	if follower == leader {
		follower = &g.nodes[1]
	}
	resume, err := follower.Pause()
	check(t, err)
	g.awaitLimit("/api", "8")
	g.wantAdmitted("/api", "cy", 8)
	check(t, resume())
	check(t, leader.Kill())
	g.awaitLimit("/api", "8")
	g.wantAdmitted("/api", "cy", 0)
	g.wantAdmitted("/api", "dan", 8)

	g.mountGatewayCertificates(work + "/stranger")
	await(t, "the relay has the gateway's new certificates", func() bool { return g.isAccepted(work + "/stranger") })
}

// awaitOutage waits until Envoy fails closed for ten requests in a row.
func (g *installation) awaitOutage() {
	inARow := 0
	await(g.t, "Envoy fails closed", func() bool {
		inARow++
		if res, _ := get("127.0.0.1:10080/api", "x-user", "eve"); res.StatusCode != http.StatusInternalServerError {
			inARow = 0
		}
		return inARow == 10
	})
}

// operate runs a script as an operator, and returns its output.
func (g *installation) operate(script string) string {
	g.t.Helper()
	return run(g.t, g.dir, "env", "PATH="+filepath.Dir(tkcoord(g.t))+":"+os.Getenv("PATH"), "TKCOORD_ADDR="+g.nodeAddresses(),
		"TKCOORD_TLS_DIR=tls", "TKCOORD_TLS_CERT=tls/client-ann.pem", "sh", "-ec", script)
}

func (g *installation) nodeAddresses() string {
	return g.nodes[0].GRPC + "," + g.nodes[1].GRPC + "," + g.nodes[2].GRPC
}

// issueCertificate issues the relay's certificate, and mounts it as the guide's secret would.
func (g *installation) issueCertificate() {
	g.operate("tkcoord cert gateway main --dir tls --cluster prod --policy 'envoy-gateway:main:*'")
	for from, to := range map[string]string{"ca.pem": "ca.pem", "client-main.pem": "client.pem", "client-main-key.pem": "client-key.pem"} {
		write(g.t, "/tkcoord", to, read(g.t, g.dir, "tls", from))
	}
}

// mountGatewayCertificates gives the relay its certificates from one of the gateway's configuration
// directories.
func (g *installation) mountGatewayCertificates(config string) {
	for _, name := range []string{"ca.crt", "tls.crt", "tls.key"} {
		write(g.t, "/relay-certs", name, read(g.t, config, "certs/envoy-rate-limit", name))
	}
}

// isAccepted reports whether the relay serves a client that has Envoy's certificate from a
// configuration directory.
func (g *installation) isAccepted(config string) bool {
	certificate, err := tls.LoadX509KeyPair(config+"/certs/envoy/tls.crt", config+"/certs/envoy/tls.key")
	check(g.t, err)
	conn, err := tls.Dial("tcp", relayIP+":8081", &tls.Config{
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil },
		NextProtos:           []string{"h2"}, InsecureSkipVerify: true,
	})
	check(g.t, err)
	defer conn.Close()
	_, err = conn.Read(make([]byte, 1)) // The server begins with its HTTP/2 settings, or with an alert.
	return err == nil
}

// startRelay starts the relay with the name, the user and the variables of the gateway's
// Deployment. Only the addresses differ, and the directory of the certificates, because the relay
// shares its network and its files with the controller and Envoy.
func (g *installation) startRelay() *host.Process {
	g.issueCertificate()
	g.mountGatewayCertificates(g.work + "/config")
	program := write(g.t, "/image", "tkcoord", read(g.t, tkcoord(g.t)))
	check(g.t, os.Chmod(program, 0o755))
	check(g.t, os.Symlink("tkcoord", "/image/ratelimit"))
	argv := strings.Fields(`setpriv --reuid 65534 --regid 65534 --clear-groups env -i
		RUNTIME_ROOT=/data LOG_LEVEL=info CONFIG_TYPE=GRPC_XDS_SOTW FORCE_START_WITHOUT_INITIAL_CONFIG=true REDIS_URL=localhost:6379
		CONFIG_GRPC_XDS_SERVER_URL=envoy-gateway:18001 CONFIG_GRPC_XDS_NODE_ID=envoy-ratelimit CONFIG_GRPC_XDS_SERVER_USE_TLS=true
		CONFIG_GRPC_XDS_CLIENT_TLS_CERT=/relay-certs/tls.crt CONFIG_GRPC_XDS_CLIENT_TLS_KEY=/relay-certs/tls.key
		CONFIG_GRPC_XDS_SERVER_TLS_CACERT=/relay-certs/ca.crt GRPC_SERVER_USE_TLS=true GRPC_SERVER_TLS_CA_CERT=/relay-certs/ca.crt
		GRPC_SERVER_TLS_CERT=/relay-certs/tls.crt GRPC_SERVER_TLS_KEY=/relay-certs/tls.key USE_PROMETHEUS=true PROMETHEUS_ADDR=:19002`)
	for _, v := range g.values.Config.EnvoyGateway.Provider.Kubernetes.Deployment.Container.Env {
		argv = append(argv, v.Name+"="+v.Value)
	}
	return start(g.t, "/", nil, append(argv, "TKCOORD_GATEWAY_HOST="+relayIP, "TKCOORD_ADDR="+g.nodeAddresses(),
		"TKCOORD_ENVOY_ADDR="+g.nodes[0].envoy+","+g.nodes[1].envoy+","+g.nodes[2].envoy, "/image/ratelimit")...)
}

func (g *installation) awaitRelay() {
	await(g.t, "the relay is healthy", func() bool {
		res, _ := get(relayIP + ":8080/healthcheck")
		return res.StatusCode == http.StatusOK
	})
}

func (g *installation) startController() *host.Process {
	// The controller downloads no Envoy if this file exists.
	envoy := write(g.t, g.work, "data/envoy-versions/"+envoyVersion+"/bin/envoy",
		"#!/bin/sh\nexec "+envoyProgram(g.t)+` --concurrency 1 --disable-hot-restart "$@"`+"\n")
	check(g.t, os.Chmod(envoy, 0o755))
	limits := g.values.Config.EnvoyGateway.RateLimit
	if !*quiet {
		limits["timeout"] = "5s"
	}
	rateLimit, err := json.Marshal(limits)
	check(g.t, err)
	config := write(g.t, g.work, "gateway.yaml", fmt.Sprintf(`apiVersion: gateway.envoyproxy.io/v1alpha1
kind: EnvoyGateway
gateway: {controllerName: gateway.envoyproxy.io/gatewayclass-controller}
provider:
  type: Custom
  custom:
    resource: {type: File, file: {paths: [%[1]s/resources]}}
    infrastructure:
      type: Host
      host: {configHome: %[1]s/config, dataHome: %[1]s/data, stateHome: %[1]s/state, runtimeDir: %[1]s/run}
extensionApis: {enableBackend: true, enableLua: true}
envoyProxy: {provider: {type: Host, host: {envoyVersion: %[2]s}}}
rateLimit: %[3]s
`, g.work, envoyVersion, rateLimit))
	return start(g.t, g.work, []string{"HOME=" + g.work}, *gatewayProgram, "server", "--config-path", config)
}

// writeResources replaces the resources of testdata/gateway.yaml and one more.
func (g *installation) writeResources(more string) {
	encode := func(name string) string {
		return base64.StdEncoding.EncodeToString([]byte(read(g.t, g.work, "config/certs/envoy", name)))
	}
	text := strings.NewReplacer(
		"BACKEND_PORT", port(g.backend.Listener.Addr().String()),
		"CA_CRT", encode("ca.crt"), "TLS_CRT", encode("tls.crt"), "TLS_KEY", encode("tls.key"),
	).Replace(read(g.t, "testdata/gateway.yaml"))
	check(g.t, os.MkdirAll(g.work+"/resources", 0o755))
	check(g.t, os.Rename(write(g.t, g.work, "next.yaml", text+"---\n"+more), g.work+"/resources/all.yaml"))
}

// awaitLimit waits until ten new users in a row get a response with a limit, or without one if
// limit is empty.
func (g *installation) awaitLimit(path, limit string) {
	g.t.Helper()
	inARow := 0
	await(g.t, fmt.Sprintf("%s has the limit %q", path, limit), func() bool {
		g.users++
		res, _ := get("127.0.0.1:10080"+path, "x-user", fmt.Sprint("user-", g.users))
		got, _, _ := strings.Cut(res.Header.Get("x-ratelimit-limit"), ",")
		inARow++
		if res.StatusCode == 0 || got != limit {
			inARow = 0
		}
		return inARow == 10
	})
}

func (g *installation) wantAdmitted(path, user string, want int) {
	g.t.Helper()
	for i := range want + 2 {
		wantStatus := http.StatusOK
		if i >= want {
			wantStatus = http.StatusTooManyRequests
		}
		if res, _ := get("127.0.0.1:10080"+path, "x-user", user); res.StatusCode != wantStatus {
			g.t.Fatalf("request %d of %s to %s: got %d, want %d", i+1, user, path, res.StatusCode, wantStatus)
		}
	}
}

// remainingTokens returns what is left of Ann's budget on the route llm.
func (g *installation) remainingTokens() int {
	const policy = "envoy-gateway:main:default:eg:http/httproute/default/llm/rule/0/match/0/+/rule-0-match-0/day"
	var used int
	for line := range strings.Lines(g.operate("tkcoord key get " + policy + " ann")) {
		_, _ = fmt.Sscanf(line, "used %d", &used) // Only one line matches.
	}
	return max(0, 1000-used)
}
