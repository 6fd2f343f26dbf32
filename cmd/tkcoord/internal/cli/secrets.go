package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/spf13/pflag"
)

// Every user of a machine can read the command lines of its processes. Secrets are therefore passed
// in files or environment variables, and a flag that contains a secret is rejected. The exceptions
// are --fleet-secret and --monitor-secret of a node. The ThrottleKit server has these flags too, so
// the node accepts them with a warning.

// secretSettings are the settings of a node or an edge whose values are secrets. Each has a counterpart with
// the suffix -file.
var secretSettings = []string{
	"gossip-key", "fleet-secret", "monitor-secret", "app-token", "edge-token", "billing-token", "operator-token", "metrics-token",
}

// checkSecretFlags looks for secrets on the command line of a node or an edge. It returns a warning for each
// one that is accepted, and an error for the others. It must be called before resolveSettings,
// which also marks flags as changed.
func checkSecretFlags(flags *pflag.FlagSet) (advice []string, err error) {
	var errs []error
	for _, name := range secretSettings {
		if !flags.Changed(name) {
			continue
		}
		why := errSecretOnCommandLine(name)
		if contractEnv[name] == "" {
			errs = append(errs, fmt.Errorf("--%s: %w", name, why))
		} else {
			advice = append(advice, fmt.Sprintf("--%s: %v", name, why))
		}
	}
	return advice, errors.Join(errs...)
}

// errSecretOnCommandLine returns an error that tells the user how to pass a secret safely.
func errSecretOnCommandLine(setting string) error {
	return fmt.Errorf("other users of this machine can read command lines: put the secret into a file and give --%s-file, or set %s",
		setting, envName(setting))
}

// secretEnvHelp returns the sentence of a flag's help that names the environment variables for a
// secret.
func secretEnvHelp(setting string) string {
	return envName(setting) + " or " + contractEnv[setting] + " can hold the secret instead"
}

// registerSecret defines the flag --SETTING-file, which names a file with a secret that the command
// sends. It also defines the hidden flag that users might try instead, which always fails with
// advice.
func registerSecret(f *pflag.FlagSet, path *string, setting, flag string) {
	f.StringVar(path, setting+"-file", "", "`file` whose first line is the secret to present. "+secretEnvHelp(setting))
	f.Var(rejectedFlag{errSecretOnCommandLine(setting)}, flag, "")
	f.Lookup(flag).NoOptDefVal = "true" // The flag is also refused if it has no value.
	f.Lookup(flag).Hidden = true
}

// loadClientSecret returns the first secret in the file at path or, if path is empty, the secret in
// the setting's environment variables. It returns "" if there is none.
func loadClientSecret(path, setting string) (string, error) {
	if path != "" {
		all, err := openSecrets("", path, slog.New(slog.DiscardHandler))
		if err != nil {
			return "", fmt.Errorf("--%s-file: %w", setting, err)
		}
		return all()[0], nil
	}
	for _, name := range []string{envName(setting), contractEnv[setting]} {
		if s := os.Getenv(name); s != "" {
			return s, nil
		}
	}
	return "", nil
}

// A rejectedFlag is a flag value that cannot be set. Its error says what to use instead.
type rejectedFlag struct{ why error }

func (rejectedFlag) String() string     { return "" }
func (rejectedFlag) Type() string       { return "value" }
func (r rejectedFlag) Set(string) error { return r.why }
