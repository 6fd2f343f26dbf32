package cli

import (
	"context"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
)

func TestCommandLines(t *testing.T) {
	tests := []struct {
		name string
		args string
		code int
		want string // in the one line on stderr
	}{
		{"unknown command", "statsu", exitUsage, `tkcoord: unknown command "statsu": did you mean status? (see tkcoord --help)`},
		{"unknown subcommand", "policy aply", exitUsage,
			`tkcoord: policy: unknown command "aply": did you mean apply? (see tkcoord policy --help)`},
		{"with a flag of another command", "policy plan -f p.yaml", exitUsage,
			`tkcoord: policy: unknown command "plan": did you mean preview? (see tkcoord policy --help)`},
		{"validate", "policy validate -f p.yaml", exitUsage, `tkcoord: policy: unknown command "validate": did you mean preview? (see`},
		{"list", "policy list", exitUsage, `tkcoord: policy: unknown command "list": did you mean get? (see`},
		{"in a group", "recover", exitUsage, `tkcoord: unknown command "recover": did you mean operator recover? (see tkcoord --help)`},
		{"far from any", "policy xyzzy", exitUsage, `tkcoord: policy: unknown command "xyzzy" (see tkcoord policy --help)`},
		{"unknown flag", "status --lag", exitUsage, `tkcoord: status: unknown flag: --lag (see tkcoord status --help)`},
		{"flag with a slip", "dev --nodse 3", exitUsage,
			`tkcoord: dev: unknown flag: --nodse: did you mean --nodes? (see tkcoord dev --help)`},
		{"global flag with a slip", "status --adr x", exitUsage,
			`tkcoord: status: unknown flag: --adr: did you mean --addr? (see tkcoord status --help)`},
		{"bad duration", "status --timeout soon", exitUsage, `tkcoord: status: invalid argument "soon" for "--timeout" flag: `},
		{"no arguments wanted", "status n1", exitUsage, `tkcoord: status: got "n1", want no arguments`},
		{"file without its flag", "policy apply limits.yaml", exitUsage,
			`tkcoord: policy apply: got "limits.yaml", want the file as -f limits.yaml`},
		{"too few arguments", "debit api", exitUsage, `tkcoord: debit: want POLICY and KEY, got "api"`},
		{"no argument", "operator member remove", exitUsage, `tkcoord: operator member remove: want one NODE, got no arguments`},
		{"all options at once", "status -o xml --timeout 0s --addr a:b:c,h:99999,:1 --tls-ca x", exitUsage,
			`tkcoord: status: --output: got "xml", want table or json; --timeout: got 0s, want 1ms to 1h; ` +
				`--addr: got "a:b:c", want HOST:PORT or HOST; --addr: got "h:99999", want a port from 1 to 65535; ` +
				`--addr: got ":1", want HOST:PORT or HOST; ` +
				`TLS needs --tls-ca, --tls-cert and --tls-key, or --tls-dir: --tls-cert and --tls-key missing (see tkcoord status --help)`},
		{"no address", "status --addr=", exitUsage, `tkcoord: status: --addr: want at least one address`},
		{"yaml is for policies", "status -o yaml", exitUsage, `--output: got "yaml", want table or json (see`},
		{"a secret for all to read", "top --secret s3cret", exitUsage,
			`tkcoord: top: --secret: other users of this machine can read command lines: put the secret into a file and ` +
				`give --monitor-secret-file, or set TKCOORD_MONITOR_SECRET (see`},
		{"files without their flag", "policy apply -f a b c", exitUsage, `got "b c", want the file as -f b -f c`},
		{"short and long name", "status -o json --output=table", exitUsage, `tkcoord: status: --output is given more than once`},
		{"before and after the command", "--timeout 1s status --timeout 2s", exitUsage, `--timeout is given more than once`},
		{"the same value twice", "policy preview --prune --prune --timeout 1s --timeout=1s", exitUsage, `--file is missing`},
		{"flags of the locked command", "lock --ttl 0s p -- ls --ttl 1s --ttl 2s", exitUsage, `--ttl: got 0s`},
		{"both names of a flag", "dev --port 1 --base-port 2", exitUsage, `--port is another name of --base-port`},
		{"preview without file", "policy preview", exitUsage, `tkcoord: policy preview: --file is missing`},
		{"no such file", "policy preview -f /none", exitFailed,
			`tkcoord: policy preview: read the policies: open /none: no such file or directory`},
		{"no such directory", "status --tls-dir /none", exitFailed, `tkcoord: status: --tls-dir: open /none: no such file or directory`},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			r := tkcoord(t, strings.Fields(tt.args)...)
			r.wants(t, tt.code, ".*"+regexp.QuoteMeta(tt.want)+".*\n")
			if r.stdout != "" {
				t.Errorf("stdout: %q, want none", r.stdout)
			}
		})
	}
}

// TestRepeatedFlags gives every flag of every command twice. A flag either collects its values or is refused.
func TestRepeatedFlags(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // A command that starts by mistake ends at once.
	t.Chdir(t.TempDir())
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		// The number of arguments is checked before the flags, so find a number that the command accepts.
		var positional []string
		for len(positional) < 3 && cmd.ValidateArgs(positional) != nil {
			positional = append(positional, "x")
		}
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			_, isList := f.Value.(pflag.SliceValue)
			_, isRefused := f.Value.(rejectedFlag)
			if isList || isRefused {
				return
			}
			unit := map[string]string{"duration": "s"}[f.Value.Type()]
			args := append(strings.Fields(cmd.CommandPath())[1:], "--"+f.Name+"=0"+unit, "--"+f.Name+"=1"+unit)
			var out strings.Builder
			code := run(ctx, append(args, positional...), nil, &out, &out)
			invalid := strings.Contains(out.String(), "invalid argument") || cmd.ValidateArgs(positional) != nil
			if code != exitUsage || !invalid && !strings.Contains(out.String(), "--"+f.Name+" is given more than once") {
				t.Errorf("%v: exit code %d and %q, want a refusal of the repeated flag", args, code, out.String())
			}
		})
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(newRootCommand(&cli{opts: defaultOptions()}))
}

func TestEnvironment(t *testing.T) {
	c := startCluster(t, 1).withPolicies(onePolicy)
	t.Setenv("TKCOORD_ADDR", refusing(t)+","+c.nodes[0].addr)
	t.Setenv("TKCOORD_OUTPUT", "json")
	r := tkcoord(t, "policy", "get")
	r.wants(t, exitDone, "")
	if !strings.HasPrefix(r.stdout, "{") {
		t.Errorf("TKCOORD_OUTPUT=json: got %s", r.stdout)
	}
	if r := tkcoord(t, "policy", "get", "-o", "table"); !strings.HasPrefix(r.stdout, "NAME") {
		t.Errorf("a flag must win over the environment: got %s", r.stdout)
	}
	t.Setenv("TKCOORD_TIMEOUT", "soon")
	tkcoord(t, "status").wants(t, exitUsage, `tkcoord: status: TKCOORD_TIMEOUT: invalid argument "soon" for "--timeout" flag: .*\n`)
}

func TestTLSDirectoryOverridesFilesInTheEnvironment(t *testing.T) {
	t.Setenv("TKCOORD_TLS_CERT", "from-the-environment.pem")
	r := tkcoord(t, "status", "--addr", refusing(t), "--tls-dir", t.TempDir())
	if !strings.Contains(r.stderr, "has no client.pem") {
		t.Errorf("got %q, want an error about the directory", r.stderr)
	}
}

func TestFullAddress(t *testing.T) {
	for addr, want := range map[string]string{
		"node1": "node1:7700", "node1:80": "node1:80", "10.0.0.1": "10.0.0.1:7700", " h:1 ": "h:1",
		"::1": "[::1]:7700", "[::1]": "[::1]:7700", "[::1]:80": "[::1]:80", "": "", ":80": "", "h:": "", "h:0": "",
		"http://h": "", "h:x": "",
	} {
		got, err := nodeclient.ParseAddress(addr)
		if (err != nil) != (want == "") || err == nil && got != want {
			t.Errorf("nodeclient.ParseAddress(%q) = %q, %v, want %q", addr, got, err, want)
		}
	}
}

// Every command has a description and an example in its help.
func TestHelp(t *testing.T) {
	root := newRootCommand(&cli{opts: defaultOptions()})
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		if cmd.Short == "" || cmd.Example == "" {
			t.Errorf("%s: no description or no example", cmd.CommandPath())
		}
		if !cmd.HasParent() {
			return
		}
		if cmd.Parent() == root && cmd.GroupID == "" {
			t.Errorf("%s is in no group", cmd.CommandPath())
		}
		r := tkcoord(t, append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		r.wants(t, exitDone, "")
		if !strings.Contains(r.stdout, "Examples:") {
			t.Errorf("%s --help: got %s", cmd.CommandPath(), r.stdout)
		}
		for _, sub := range cmd.Commands() {
			visit(sub)
		}
	}
	visit(root)
	for _, cmd := range root.Commands() {
		visit(cmd)
	}
	if r := tkcoord(t); r.code != exitDone || !strings.Contains(r.stdout, "Run a cluster:") {
		t.Errorf("without arguments: %d, %s", r.code, r.stdout)
	}
	if r := tkcoord(t, "--version"); !strings.HasPrefix(r.stdout, "tkcoord ") {
		t.Errorf("--version: got %q", r.stdout)
	}
	if r := tkcoord(t, "completion", "bash"); r.code != exitDone || !strings.Contains(r.stdout, "tkcoord") {
		t.Errorf("completion bash: %d", r.code)
	}
}

// The help of the program fits a terminal of 24 lines and 80 columns, and names every command.
func TestHelpFitsOneScreen(t *testing.T) {
	help := tkcoord(t, "--help").stdout
	if clip(help, screenSize{24, 80}) != help {
		t.Errorf("the help does not fit:\n%s", help)
	}
	names := []string{"completion"}
	for _, cmd := range commands(&cli{}) {
		if !cmd.Hidden {
			names = append(names, cmd.Name())
		}
	}
	for _, name := range names {
		if !regexp.MustCompile(`(?m)^(  |Other commands:.* )` + name + `\b`).MatchString(help) {
			t.Errorf("the help does not list %s:\n%s", name, help)
		}
	}
}

func TestOneLine(t *testing.T) {
	if got := oneLine("a\nb\x1b[31m\tc\n"); got != "a; b\ufffd[31m\ufffdc" {
		t.Errorf("oneLine: got %q", got)
	}
}
