package cli

import (
	"errors"
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// Existing command lines and Helm charts use the flags of the ThrottleKit server, so tkcoord
// accepts the ones that have an equivalent. These aliases are never read from the environment,
// because Kubernetes sets TKCOORD_PORT in every pod if there is a service named tkcoord.

// contractPort is the default port of the ThrottleKit server.
const contractPort = 50051

// contractAddress holds --host and --port, the ThrottleKit server's flags for the address of the
// gRPC listener.
type contractAddress struct {
	host string
	port int
}

func (c *contractAddress) register(f *pflag.FlagSet) {
	f.StringVar(&c.host, "host", "127.0.0.1", "with --port, an alias of --grpc")
	f.IntVarP(&c.port, "port", "p", contractPort, "with --host, an alias of --grpc")
	_ = errors.Join(f.MarkHidden("host"), f.MarkHidden("port")) // fails only for undefined flags
}

// overrideGRPC replaces *grpc with the address in c if --host or --port was given, and returns a
// notice for the log. If neither flag was given, the notice is empty.
func (c *contractAddress) overrideGRPC(flags *pflag.FlagSet, grpc *string) (line string, err error) {
	if !flags.Changed("host") && !flags.Changed("port") {
		return "", nil
	}
	if flags.Changed("grpc") {
		return "", fmt.Errorf("--port %d and --host %s: got --grpc %s as well, want one or the other", c.port, c.host, *grpc)
	}
	if c.port < 0 || c.port > 65535 {
		return "", fmt.Errorf("--port: got %d, want 0 to 65535", c.port)
	}
	*grpc = net.JoinHostPort(c.host, strconv.Itoa(c.port))
	flags.Lookup("grpc").Changed = true // Like any flag, the aliases take precedence over TKCOORD_GRPC, which the image sets.
	return "--host and --port are read as --grpc " + *grpc, nil
}

// registerContractFlags defines --port and --config as aliases of flags of tkcoord dev.
func (o *devOptions) registerContractFlags(f *pflag.FlagSet) {
	f.IntVarP(&o.basePort, "port", "p", o.basePort, "alias of --base-port")
	f.StringArrayVarP(&o.policies, "config", "c", o.policies, "alias of --policies, with port 50051 unless one is given")
	_ = errors.Join(f.MarkHidden("port"), f.MarkHidden("config")) // fails only for undefined flags
}

// refuseBothNames returns an error if a flag of tkcoord dev is given under both of its names, because one value would replace the other.
func refuseBothNames(flags *pflag.FlagSet) error {
	for _, names := range [][2]string{{"port", "base-port"}, {"config", "policies"}} {
		if flags.Changed(names[0]) && flags.Changed(names[1]) {
			return fmt.Errorf("--%s is another name of --%s: use only one of them", names[0], names[1])
		}
	}
	return nil
}

// applyContractFlags sets the base port to contractPort if --config was given without a port. It
// returns a notice that explains how --config and --port were interpreted, or "" if neither was
// given.
func (o *devOptions) applyContractFlags(flags *pflag.FlagSet) string {
	config, port := flags.Changed("config"), flags.Changed("port")
	if config && !port && !flags.Changed("base-port") {
		o.basePort, port = contractPort, true
	}
	switch {
	case config:
		return fmt.Sprintf("--config is read as --policies %s --base-port %d", strings.Join(o.policies, " --policies "), o.basePort)
	case port:
		return fmt.Sprintf("--port is read as --base-port %d", o.basePort)
	}
	return ""
}

// policyFilePattern matches the key that a policy file has, in the native format or in ThrottleKit's. In a
// settings file, the key policies is followed by a path.
var policyFilePattern = regexp.MustCompile(`(?m)(?:^|[\s{,])["']?(?:limiters["']?\s*:|policies["']?\s*:[ \t]*(?:$|[\r{\[#&]))`)

// errPoliciesAsSettings returns the error for a policy file that was passed to tkcoord serve
// --config, which is how the ThrottleKit server takes its policies.
func errPoliciesAsSettings(file string) error {
	return fmt.Errorf("--config: %s contains policies, but this flag is for the settings of a node. Give them to "+
		"tkcoord serve --standalone --policies %[1]s. A cluster takes them from tkcoord init --policies %[1]s, "+
		"or from tkcoord policy apply -f %[1]s once it exists", file)
}
