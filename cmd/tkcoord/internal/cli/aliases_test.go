package cli

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

// The flags of the ThrottleKit server keep their meaning, and a notice says how they were
// interpreted.
func TestContractFlags(t *testing.T) {
	for _, tt := range []struct{ args, grpc, line string }{
		{"", "127.0.0.1:7700", ""},
		{"--port 6000", "127.0.0.1:6000", "--host and --port are read as --grpc 127.0.0.1:6000"},
		{"--host ::1", "[::1]:50051", "--host and --port are read as --grpc [::1]:50051"},
		{"-p 0 --host a", "a:0", "--host and --port are read as --grpc a:0"},
		{"-p 70000", "", "--port: got 70000, want 0 to 65535"},
		{"-p 1 --grpc a:2", "", "--port 1 and --host 127.0.0.1: got --grpc a:2 as well, want one or the other"},
	} {
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		if err := flags.Parse(strings.Fields(tt.args + " --node-id=a --insecure")); err != nil {
			t.Fatal(err)
		}
		environment := map[string]string{"TKCOORD_PORT": "tcp://10.0.0.1:7700", "TKCOORD_GRPC": "127.0.0.1:7700"}
		err := o.resolve(flags, "", func(name string) string { return environment[name] }, nil)
		line := o.aliasNotice
		if err != nil {
			line, o.grpc = err.Error(), ""
		}
		if o.grpc != tt.grpc || line != tt.line {
			t.Errorf("serve %s: %q at %q, want %q at %q", tt.args, line, o.grpc, tt.line, tt.grpc)
		}
	}
	for _, tt := range []struct {
		args, policies string
		port           int
		line           string
	}{
		{"", "", 7700, ""},
		{"-c f", "f", 50051, "--config is read as --policies f --base-port 50051"},
		{"--config f --port 6000", "f", 6000, "--config is read as --policies f --base-port 6000"},
		{"--config f --base-port 0", "f", 0, "--config is read as --policies f --base-port 0"},
		{"-p 6000", "", 6000, "--port is read as --base-port 6000"},
	} {
		o, flags := devOptions{basePort: 7700}, pflag.NewFlagSet("dev", pflag.ContinueOnError)
		flags.IntVar(&o.basePort, "base-port", o.basePort, "")
		o.registerContractFlags(flags)
		if err := flags.Parse(strings.Fields(tt.args)); err != nil {
			t.Fatal(err)
		}
		if line := o.applyContractFlags(flags); line != tt.line || strings.Join(o.policies, " ") != tt.policies || o.basePort != tt.port {
			t.Errorf("dev %s: %q, policies %q, port %d, want %+v", tt.args, line, o.policies, o.basePort, tt)
		}
	}
}

// A node that is given a policy file as its settings, in any notation, names the commands that take
// policies.
func TestPoliciesAreNoSettings(t *testing.T) {
	for _, text := range []string{"version: 1\nlimiters:\n  a: { strategy: gcra }\n", `{"version":1,"limiters":{}}`} {
		file := fileOf(t, "limits.yaml", text)
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		err := resolveSettings(flags, file, func(string) string { return "" })
		if err == nil || !strings.Contains(err.Error(), "tkcoord init --policies "+file) ||
			!strings.Contains(err.Error(), "tkcoord policy apply -f "+file) {
			t.Errorf("%s: %v, want the commands that take policies", text, err)
		}
	}
}
