package httpapi

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/cmd/tkcoord/replay/trafficlog"
)

// envoyWithLog configures an Envoy without routes. Its parameters are the port and the settings of the log.
const envoyWithLog = `static_resources:
  listeners:
  - address: { socket_address: { address: 127.0.0.1, port_value: %s } }
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: web
          use_remote_address: true
          route_config: {}
          http_filters:
          - { name: router, typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router } }
          access_log:
          - name: stdout
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StdoutAccessLog
              %s
`

// These settings give Envoy's log the layouts that Istio uses. The fields that a replay does not need
// are constant or absent. So is X-Forwarded-For, to which a sidecar does not add the client.
const (
	istioText = `log_format: { text_format_source: { inline_string: "[%START_TIME%] \"%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL%\" ` +
		`%RESPONSE_CODE% %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% - \"-\" 0 %BYTES_SENT% 0 - \"-\" \"%REQ(USER-AGENT)%\" \"-\" ` +
		`\"%REQ(:AUTHORITY)%\" \"-\" - - %DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS% - -\n" } }`
	istioJSON = `log_format: { json_format: { start_time: "%START_TIME%", method: "%REQ(:METHOD)%", path: "%REQ(:PATH)%", ` +
		`response_flags: "%RESPONSE_FLAGS%", downstream_remote_address: "%DOWNSTREAM_REMOTE_ADDRESS%" } }`
)

// A container log has all that a proxy writes to its standard output and error. A replay understands
// each of those lines, and finds each request once. No backend listens, so nginx and Caddy also log each
// request as an error.
func TestLogsOfProxies(t *testing.T) {
	needLong(t)
	backend := "http://" + freeAddress(t)
	type command func(t *testing.T, dir, address string) []string
	nginx := func(t *testing.T, dir, address string) []string {
		config := "daemon off; master_process off; pid pid; error_log stderr notice; events {} http { access_log /dev/stdout;"
		for _, module := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
			config += module + "_temp_path " + module + ";"
		}
		config += "server { listen " + address + "; location / { proxy_pass " + backend + "; } } }"
		return []string{fromDebian(t, "nginx", "usr/sbin"), "-e", "stderr", "-p", dir, "-c", write(t, dir, "nginx.conf", config)}
	}
	caddy := func(format string) command {
		return func(t *testing.T, dir, address string) []string {
			config := "{\nadmin off\n}\nhttp://" + address + "\nbind 127.0.0.1\nlog {\nformat " + format + "\n}\nreverse_proxy " + backend
			return []string{fromDebian(t, "caddy", "usr/bin"), "run", "--config", write(t, dir, "Caddyfile", config)}
		}
	}
	traefik := func(format string) command {
		return func(t *testing.T, _, address string) []string {
			return []string{
				findTraefik(t), "--entrypoints.web.address=" + address, "--global.checknewversion=false",
				"--accesslog.format=" + format, "--log.format=" + format, "--log.level=INFO",
			}
		}
	}
	envoy := func(format string) command {
		return func(t *testing.T, dir, address string) []string {
			_, port, _ := strings.Cut(address, ":")
			config := write(t, dir, "envoy.yaml", fmt.Sprintf(envoyWithLog, port, format))
			return []string{findEnvoy(t), "-c", config, "--concurrency", "1", "--disable-hot-restart", "--file-flush-interval-msec", "50"}
		}
	}
	for name, argv := range map[string]command{
		"nginx": nginx, "caddy": caddy("json"), "caddy on a terminal": caddy("console"),
		"traefik": traefik("common"), "traefik with JSON": traefik("json"),
		"envoy": envoy(""), "istio": envoy(istioText), "istio with JSON": envoy(istioJSON),
	} {
		t.Run(name, func(t *testing.T) {
			dir, address := t.TempDir(), freeAddress(t)
			serve(t, dir, address, []string{"HOME=" + dir}, argv(t, dir, address)...)
			const probe = "127.0.9.9"
			await(t, "the proxy logs requests", func() bool {
				send(t, probe, "http://"+address, "")
				return len(loggedRequests(t, dir)) > 0
			})
			send(t, "127.0.1.1", "http://"+address+"/a", "a=b")
			send(t, "127.0.1.2", "http://"+address+`/b?"\`, "", `User-Agent: x" "y\`, "X-Forwarded-For: 127.0.1.1")
			var got []string
			await(t, "the log has both requests", func() bool {
				got = slices.DeleteFunc(loggedRequests(t, dir), func(r string) bool { return r == probe+" GET /" })
				return len(got) >= 2
			})
			slices.Sort(got)
			if want := []string{"127.0.1.1 POST /a", `127.0.1.2 GET /b?"\`}; !slices.Equal(got, want) {
				t.Errorf("got the requests %q, want %q", got, want)
			}
		})
	}
}

// loggedRequests returns the requests in the complete lines of the log that serve writes in dir. A
// malformed line fails the test.
func loggedRequests(t *testing.T, dir string) (requests []string) {
	text, err := os.ReadFile(filepath.Join(dir, "log"))
	check(t, err)
	key, err := trafficlog.ParseTemplate("{client} {method} {uri}")
	check(t, err)
	mapping := &trafficlog.Mapping{Charges: []trafficlog.Charge{{Policy: "api", Key: key}}}
	reader := trafficlog.NewReader("log", bytes.NewReader(text[:bytes.LastIndexByte(text, '\n')+1]), mapping)
	for {
		req, err := reader.Next()
		if errors.Is(err, io.EOF) {
			return requests
		}
		check(t, err)
		for _, p := range req.Parts {
			requests = append(requests, p.Key)
		}
	}
}
