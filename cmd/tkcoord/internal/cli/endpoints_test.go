package cli

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/spf13/pflag"
)

// The settings of the public services come from flags, TKCOORD_ variables and the contract's
// variables, in that order of precedence.
func TestServiceSettings(t *testing.T) {
	for _, c := range []struct {
		name string
		args []string
		env  map[string]string
		want serviceOptions
	}{
		{"defaults", nil, nil, serviceOptions{fail: "closed", monitor: "on"}},
		{"flags", []string{
			"--fail=open", "--monitor=off", "--fleet-secret=f", "--monitor-secret=m",
		}, nil, serviceOptions{fail: "open", monitor: "off", fleetSecret: "f", monitorSecret: "m"}},
		{"the contract's variables", nil, map[string]string{
			"THROTTLEKIT_FLEET_SECRET": "f", "THROTTLEKIT_MONITOR_SECRET": "m",
		}, serviceOptions{fail: "closed", monitor: "on", fleetSecret: "f", monitorSecret: "m"}},
		{"ours win over them", nil, map[string]string{
			"THROTTLEKIT_FLEET_SECRET": "x", "TKCOORD_FLEET_SECRET": "f", "TKCOORD_FAIL": "open",
		}, serviceOptions{fail: "open", monitor: "on", fleetSecret: "f"}},
		{"flags win over all", []string{"--fleet-secret=f"}, map[string]string{
			"THROTTLEKIT_FLEET_SECRET": "x", "TKCOORD_FLEET_SECRET": "y",
		}, serviceOptions{fail: "closed", monitor: "on", fleetSecret: "f"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			for k, v := range c.env {
				t.Setenv(k, v)
			}
			t.Setenv("TKCOORD_CONFIG", "/nowhere") // resolveDevFlags must not read it
			o := devOptions{services: defaultServiceOptions()}
			f := pflag.NewFlagSet("test", pflag.ContinueOnError)
			o.register(f)
			if err := f.Parse(c.args); err != nil {
				t.Fatal(err)
			}
			if err := resolveDevFlags(f); err != nil || o.services != c.want {
				t.Errorf("got %+v, %v, want %+v", o.services, err, c.want)
			}
		})
	}
}

func TestServiceSettingsRefused(t *testing.T) {
	for flag, want := range map[string]string{
		"--fail=maybe":             `--fail: got "maybe", want closed or open`,
		"--fail=":                  `--fail: got "", want closed or open`,
		"--monitor=yes":            `--monitor: got "yes", want on or off`,
		"--fleet-secret=schlüssel": "--fleet-secret: got a secret that no client could send",
		"--monitor-secret= x":      "--monitor-secret: got a secret that no client could send",
		"--monitor-secret=a\nb":    "--monitor-secret: got a secret that no client could send",
	} {
		for _, cmd := range []string{"serve", "dev"} {
			r := tkcoord(t, cmd, flag)
			if r.code != exitUsage || !strings.Contains(r.stderr, want) || strings.Contains(r.stderr, "schl") {
				t.Errorf("%s %q: %d, %s, want %s", cmd, flag, r.code, r.stderr, want)
			}
		}
	}
}

// The secret flags of the ThrottleKit server are accepted with a warning. Other secrets are
// rejected as flags and accepted as environment variables.
func TestSecretFlags(t *testing.T) {
	for flag, want := range map[string]struct {
		advice int
		wrong  bool
	}{"--fleet-secret=s3cret": {1, false}, "--monitor-secret=s3cret": {1, false}, "--gossip-key=s3cret": {0, true}, "--fail=open": {}} {
		o := defaultServeOptions()
		f := pflag.NewFlagSet("test", pflag.ContinueOnError)
		o.register(f)
		if err := f.Parse([]string{flag}); err != nil {
			t.Fatal(err)
		}
		advice, err := checkSecretFlags(f)
		if len(advice) != want.advice || (err != nil) != want.wrong ||
			strings.Contains(strings.Join(advice, "")+fmt.Sprint(err), "s3cret") {
			t.Errorf("%s: %q, %v", flag, advice, err)
		}
	}
	o := defaultServeOptions()
	f := pflag.NewFlagSet("test", pflag.ContinueOnError)
	o.register(f)
	key := "MDEyMzQ1Njc4OWFiY2RlZg=="
	if err := resolveSettings(f, "", func(name string) string {
		return map[string]string{"TKCOORD_GOSSIP_KEY": key}[name]
	}); err != nil || o.gossipKey != key {
		t.Errorf("the key in a variable: %v", err)
	}
}

// A command sends the first secret in the file, or else the secret in the environment.
func TestLoadClientSecret(t *testing.T) {
	t.Setenv("THROTTLEKIT_MONITOR_SECRET", "contract")
	for path, want := range map[string]string{"": "contract", fileOf(t, "secrets", "new\nold\n"): "new"} {
		if got, err := loadClientSecret(path, "monitor-secret"); got != want || err != nil {
			t.Errorf("%q: %q, %v; want %q", path, got, err, want)
		}
	}
	if _, err := loadClientSecret("/none", "monitor-secret"); err == nil || !strings.HasPrefix(err.Error(), "--monitor-secret-file: ") {
		t.Errorf("a file that is not there: %v", err)
	}
}

// Each risky setting is logged once, at startup.
func TestServiceWarnings(t *testing.T) {
	for _, c := range []struct {
		name          string
		o             serviceOptions
		plain, beyond bool
		want          []string
	}{
		{"nothing", serviceOptions{fail: "closed", fleetSecret: "f"}, true, false, nil},
		{"TLS", serviceOptions{fail: "closed", fleetSecret: "f"}, false, true, nil},
		{"open", serviceOptions{fail: "open"}, false, false, []string{"limits are not enforced during an outage"}},
		{"beyond, plain", serviceOptions{fail: "closed"}, true, true, []string{"other machines can connect without TLS"}},
		{"beyond, plain, secret", serviceOptions{fail: "closed", monitorSecret: "s3cret"}, true, true, []string{
			"other machines can connect without TLS", "secrets are sent without encryption",
		}},
	} {
		var out bytes.Buffer
		c.o.logWarnings(slog.New(slog.NewTextHandler(&out, nil)), c.plain, c.beyond)
		said := out.String()
		if strings.Count(said, "level=WARN") != len(c.want) || strings.Contains(said, "s3cret") {
			t.Errorf("%s: it says %s, want %d warnings", c.name, said, len(c.want))
		}
		for _, w := range c.want {
			if !strings.Contains(said, w) {
				t.Errorf("%s: it says %s, want %s", c.name, said, w)
			}
		}
	}
}
