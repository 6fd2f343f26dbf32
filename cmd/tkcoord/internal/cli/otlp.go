package cli

import (
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/tkcoord/tkcoord/server"
)

// newOTLPConfig builds the OTLP configuration from the value of --otlp-endpoint and the standard
// OTEL_ variables. Nothing is exported unless the flag or a variable names an endpoint.
func newOTLPConfig(endpoint string, getenv func(string) string) (server.OTLPConfig, error) {
	c := server.OTLPConfig{Endpoint: endpoint}
	if endpoint != "" {
		if u, err := url.Parse(endpoint); err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
			return c, fmt.Errorf("--otlp-endpoint: got %q, want http://HOST:PORT or, with TLS, https://HOST:PORT", endpoint)
		}
	}
	var errs []error
	signal := func(name string) bool {
		exporter := getenv("OTEL_" + name + "_EXPORTER")
		if exporter != "" && exporter != "otlp" && exporter != "none" {
			errs = append(errs, fmt.Errorf("OTEL_%s_EXPORTER: got %q, want otlp or none", name, exporter))
		}
		to := endpoint != "" || getenv("OTEL_EXPORTER_OTLP_ENDPOINT") != "" || getenv("OTEL_EXPORTER_OTLP_"+name+"_ENDPOINT") != ""
		if !to || exporter == "none" {
			return false
		}
		for _, v := range []string{"OTEL_EXPORTER_OTLP_PROTOCOL", "OTEL_EXPORTER_OTLP_" + name + "_PROTOCOL"} {
			if p := getenv(v); p != "" && p != "grpc" {
				errs = append(errs, fmt.Errorf("%s: got %q, want grpc", v, p))
			}
		}
		return true
	}
	c.Metrics, c.Traces = signal("METRICS"), signal("TRACES")
	if strings.EqualFold(getenv("OTEL_SDK_DISABLED"), "true") {
		c.Metrics, c.Traces = false, false
	}
	return c, errors.Join(errs...)
}
