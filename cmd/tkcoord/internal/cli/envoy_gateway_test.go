package cli

import "testing"

func TestRelayRefusesIncompleteSettings(t *testing.T) {
	tkcoord(t, "envoy-gateway").wants(t, exitUsage, `.*TKCOORD_GATEWAY_NAME "".*\n`)
	t.Setenv("TKCOORD_GATEWAY_NAME", "main:default") // The prefix would overlap with that of the installation main.
	tkcoord(t, "envoy-gateway").wants(t, exitUsage, `.*use lower-case letters.*\n`)
	t.Setenv("TKCOORD_GATEWAY_NAME", "main")
	tkcoord(t, "envoy-gateway").wants(t, exitUsage, `.*CONFIG_GRPC_XDS_SERVER_URL is not set.*GRPC_SERVER_TLS_CERT is not set.*\n`)

	dir := t.TempDir()
	tkcoord(t, "cert", "ca", "--dir", dir).wants(t, exitDone, "")
	tkcoord(t, "cert", "gateway", "main", "--dir", dir).wants(t, exitUsage, `.*--policy: the role gateway needs a list.*\n`)
	tkcoord(t, "cert", "gateway", "main", "--dir", dir, "--policy", "envoy-gateway:main:*").wants(t, exitDone, "")
	tkcoord(t, "cert", "gateway", "main", "--dir", dir).wants(t, exitDone, "(?s).*") // A renewal keeps the policies.
}
