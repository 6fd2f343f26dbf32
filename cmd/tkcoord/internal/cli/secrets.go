package cli

import (
	"errors"
	"fmt"
	"log/slog"
	"os"

	"github.com/spf13/pflag"
)

// Everybody on a machine can read its command lines. So secrets are in files or in variables, and
// a flag that has one is refused. Two are flags of the ThrottleKit server, too: they are read, and
// the node says what is better.

// secretSettings are the settings of a node that are secrets. For each there is one that ends in
// -file.
var secretSettings = []string{"gossip-key", "fleet-secret", "monitor-secret"}

// checkSecretFlags looks for secrets on the command line of a node, and returns what is to be said
// about those that are read. Call it before resolve.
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

// errSecretOnCommandLine says where a secret belongs.
func errSecretOnCommandLine(setting string) error {
	return fmt.Errorf("everybody on this machine can read command lines: put the secret into a file and give --%s-file, or set %s",
		setting, envName(setting))
}

// secretEnvHelp says which variables may have a secret.
func secretEnvHelp(setting string) string {
	return envName(setting) + " or " + contractEnv[setting] + " may have one itself"
}

// registerSecret adds the flag for a file with a secret that a command shows. flag is what somebody
// might try instead.
func registerSecret(f *pflag.FlagSet, path *string, setting, flag string) {
	f.StringVar(path, setting+"-file", "", "`file` with the secret to show in its first line. "+secretEnvHelp(setting))
	f.Var(rejectedFlag{errSecretOnCommandLine(setting)}, flag, "")
	f.Lookup(flag).NoOptDefVal = "true" // The flag is also refused if it has no value.
	f.Lookup(flag).Hidden = true
}

// loadClientSecret returns the secret in such a file, else that of the environment, "" if there is none.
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

// A rejectedFlag is a flag that nobody can give. Its error says what to do instead.
type rejectedFlag struct{ why error }

func (rejectedFlag) String() string     { return "" }
func (rejectedFlag) Type() string       { return "value" }
func (r rejectedFlag) Set(string) error { return r.why }
