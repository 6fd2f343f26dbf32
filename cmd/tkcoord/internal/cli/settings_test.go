package cli

import (
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server"
)

// A flag takes precedence over the variable, the variable over the file, and the file over the
// default.
func TestSettingsPrecedence(t *testing.T) {
	file := fileOf(t, "node.yaml", "heartbeat: 400ms\nnode_id: from-file\njoin: [f1:1, f2:2]\ninsecure: true\nbatch-wait: 3ns\n")
	env := map[string]string{"TKCOORD_HEARTBEAT": "500ms", "TKCOORD_JOIN": "e1:1,e2:2", "TKCOORD_NODE_ID": "from-env"}
	defaults := defaultServeOptions()
	type set struct {
		heartbeat time.Duration
		id        string
		join      []string
		insecure  bool
		batch     time.Duration
	}
	tests := []struct {
		name string
		args string
		file string
		env  map[string]string
		want set
	}{
		{"default", "", "", nil, set{defaults.tuning.Heartbeat, defaults.nodeID, nil, false, defaults.tuning.Proposer.MaxGather}},
		{"file", "", file, nil, set{400 * time.Millisecond, "from-file", []string{"f1:1", "f2:2"}, true, 3}},
		{"variable", "", file, env, set{500 * time.Millisecond, "from-env", []string{"e1:1", "e2:2"}, true, 3}},
		{"flag", "--heartbeat 600ms --node-id flag --join a:1 --join b:2 --insecure=false --batch-wait 1ns", file, env,
			set{600 * time.Millisecond, "flag", []string{"a:1", "b:2"}, false, 1}},
		{"flag with the default's value", "--heartbeat " + defaultServeOptions().tuning.Heartbeat.String(), file, env, set{
			defaultServeOptions().tuning.Heartbeat, "from-env", []string{"e1:1", "e2:2"}, true, 3,
		}},
		{"file named by a variable", "", "", map[string]string{"TKCOORD_CONFIG": file}, set{
			400 * time.Millisecond, "from-file", []string{"f1:1", "f2:2"}, true, 3,
		}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			o := defaultServeOptions()
			flags := pflag.NewFlagSet("serve", pflag.ContinueOnError)
			o.register(flags)
			flags.String("config", "", "")
			if err := flags.Parse(strings.Fields(tt.args)); err != nil {
				t.Fatal(err)
			}
			if err := resolveSettings(flags, tt.file, func(k string) string { return tt.env[k] }); err != nil {
				t.Fatal(err)
			}
			if got := (set{
				o.tuning.Heartbeat, o.nodeID, o.join, o.insecure, o.tuning.Proposer.MaxGather,
			}); !reflect.DeepEqual(got, tt.want) {
				t.Errorf("got %+v, want %+v", got, tt.want)
			}
		})
	}
}

// All invalid settings are reported together, before anything is opened.
func TestSettingsRefused(t *testing.T) {
	bad := fileOf(t, "bad.yaml", "node-id: a\nheart-beat: 1s\nconfig: x\nraft: {a: b}\nnode_id: b\ntick: soon\nbatch-wait: many\n")
	tests := []struct {
		name string
		args string
		want []string // in the one line on stderr
	}{
		{"file", "--config " + bad, []string{
			bad + `:2: unknown setting "heart-beat"`, bad + `:3: unknown setting "config"`, bad + `:4: raft: want a single value or a list`,
			bad + `:5: node-id is set in line 1 already`, `tick: "soon": `, `batch-wait: "many": `}},
		{"no such file", "--config /none", []string{"open /none: no such file"}},
		{"a list for a file", "--config " + fileOf(t, "list.yaml", "- a\n- b\n"), []string{"list.yaml:1: want a mapping"}},
		{"no YAML", "--config " + fileOf(t, "no.yaml", "a: [\n"), []string{"no.yaml: yaml:"}},
		{"region", "--region eu", []string{"--region: there is no such setting", "--parent", "--site"}},
		{"values", "--node-id A --cluster x.y --site _ --data= --heartbeat 1ms " +
			"--batch-wait 1s --log-level loud --log-format xml --gossip-key nokey --digest-every 1ms --grpc nowhere", []string{
			`--node-id: got "A", want 1 to 63`, `--cluster: got "x.y"`, `--site: got "_"`, `--data: got ""`,
			`--heartbeat: got 1ms`, `--batch-wait: got 1s`, `--log-level: got loud`,
			`--log-format: got xml`,
			`--gossip-key: other users of this machine can read command lines: put the secret into a file and give ` +
				`--gossip-key-file, or set TKCOORD_GOSSIP_KEY`,
			`--gossip-key: got a secret, want 16, 24 or 32 bytes in base64`, `--digest-every: got 1ms`,
			`--grpc: got "nowhere", want HOST:PORT`}},
		{"reachable without TLS",
			"--node-id a --grpc 10.0.0.1:7700 --raft node.example:7701 --gossip 0.0.0.0:7702 --advertise 10.0.0.1", []string{
				`--grpc: "10.0.0.1:7700" is reachable from other machines: give --tls-cert`, `--raft: "node.example:7701" is reachable`,
				`--gossip: "0.0.0.0:7702" is reachable`}},
		{"everywhere without a name", "--node-id a --insecure --grpc :7700 --raft [::]:7701", []string{
			`--grpc: got ":7700", which listens on all interfaces: set --advertise`,
			`--raft: got "[::]:7701", which listens on all interfaces`}},
		{"half of TLS", "--node-id a --tls-cert x.pem", []string{"TLS needs a certificate and its key"}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			r := tkcoord(t, append([]string{"serve"}, strings.Fields(tt.args)...)...)
			if r.code != exitUsage || strings.Count(r.stderr, "\n") != 1 {
				t.Errorf("exit code %d, want %d and one line on stderr", r.code, exitUsage)
			}
			for _, want := range tt.want {
				if !strings.Contains(r.stderr, want) {
					t.Errorf("it does not say: %s", want)
				}
			}
			if t.Failed() {
				t.Logf("stderr: %s", r.stderr)
			}
		})
	}
	t.Run("variables", func(t *testing.T) {
		t.Setenv("TKCOORD_TICK", "soon")
		t.Setenv("TKCOORD_BATCH_WAIT", "many")
		tkcoord(t, "serve").wants(t, exitUsage, `tkcoord: serve: .*TKCOORD_BATCH_WAIT="many": .*TKCOORD_TICK="soon": .*\n`)
	})
}

// The test finds the listeners by the help of their flags, so that it covers a new one. It opens none of them.
func TestEveryListenerIsConfiguredAndProtected(t *testing.T) {
	const address = "192.0.2.1:7799"
	newServeCommand(&cli{}).Flags().VisitAll(func(f *pflag.Flag) {
		if !strings.HasPrefix(f.Usage, "`address`") {
			return
		}
		o, flags := defaultServeOptions(), pflag.NewFlagSet("serve", pflag.ContinueOnError)
		o.register(flags)
		if err := flags.Parse([]string{"--data", t.TempDir(), "--" + f.Name, address}); err != nil {
			t.Fatal(err)
		}
		refusal := fmt.Sprintf("--%s: %q is reachable from other machines", f.Name, address)
		needsProtection := f.Name != "http" // That listener serves only metrics and probes.
		if err := o.validate(); needsProtection && !strings.Contains(fmt.Sprint(err), refusal) {
			t.Errorf("--%s can be exposed without TLS: add it to listListeners; got %v", f.Name, err)
		}
		if c, err := o.serverConfig(textLog(t.Output())); err != nil || !strings.Contains(fmt.Sprintf("%+v", c), address) {
			t.Errorf("--%s has no effect: copy it in serverConfig; got %v", f.Name, err)
		}
	})
}

// Other nodes learn the advertised address of every listener, including gossip.
func TestAdvertised(t *testing.T) {
	o := defaultServeOptions()
	o.nodeID, o.data, o.advertise, o.insecure = "a", t.TempDir(), "127.0.0.1", true
	o.grpc, o.raft, o.gossip, o.http = "0.0.0.0:0", "0.0.0.0:0", "0.0.0.0:0", "0.0.0.0:0"
	if err := o.validate(); err != nil {
		t.Fatal(err)
	}
	c, err := o.serverConfig(textLog(t.Output()))
	if err != nil {
		t.Fatal(err)
	}
	s, err := server.Open(c)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	at := s.Node().Addresses()
	for listener, address := range map[string]string{"gRPC": at.GRPC, "raft": at.Raft, "gossip": at.Gossip, "HTTP": at.HTTP} {
		if !regexp.MustCompile(`^127\.0\.0\.1:[1-9]\d*$`).MatchString(address) {
			t.Errorf("%s is advertised at %s", listener, address)
		}
	}
}

// Gossip that other machines can reach needs a key, even with TLS, unless --insecure is given.
func TestGossipNeedsKey(t *testing.T) {
	const key = "MDEyMzQ1Njc4OWFiY2RlZg=="
	const advice = "needs a key: create one with 'head -c 32 /dev/urandom | base64 > gossip.key'"
	for _, tt := range []struct {
		name    string
		change  func(*serveOptions)
		refused bool
	}{
		{"all interfaces", func(*serveOptions) {}, true},
		{"with TLS", func(o *serveOptions) { o.tls.Cert = "node.pem" }, true},
		{"host name", func(o *serveOptions) { o.gossip = "node.example:7702" }, true},
		{"loopback", func(o *serveOptions) { o.gossip = "[::1]:7702" }, false},
		{"key in a variable", func(o *serveOptions) { o.gossipKey = key }, false},
		{"key in a file", func(o *serveOptions) { o.access.gossipKeyFile = fileOf(t, "gossip.key", key) }, false},
		{"insecure", func(o *serveOptions) { o.insecure = true }, false},
	} {
		o := defaultServeOptions()
		o.nodeID, o.gossip, o.advertise = "a", ":7702", "192.0.2.1"
		tt.change(&o)
		err := o.validate()
		if refused := err != nil && strings.Contains(err.Error(), advice); refused != tt.refused {
			t.Errorf("%s: validate() = %v; want refused for lack of a key: %v", tt.name, err, tt.refused)
		}
	}
}
