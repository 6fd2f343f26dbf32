package cli

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
	"github.com/tkcoord/tkcoord/internal/security/pki"
)

// Output formats, the values of --output.
const (
	formatTable = "table"
	formatJSON  = "json"
	formatYAML  = "yaml" // only for tkcoord policy get
)

// options are the global flags: the nodes to contact, the credentials, the timeout and the output
// format.
type options struct {
	// addrs are the gRPC addresses of nodes, in the order in which they are tried.
	addrs  []string
	output string
	// timeout bounds each call, including connecting and failing over to other nodes. With less
	// than a second or two, calls fail during an election.
	timeout time.Duration
	tls     tlsFlags
	// tokenFile names a file with the token to present in place of a certificate. Alternatively, the
	// token can be in the variable tokenVariable.
	tokenFile string
}

func defaultOptions() options {
	return options{addrs: []string{nodeclient.DefaultAddress}, output: formatTable, timeout: 5 * time.Second}
}

// globalFlags are the names of the global flags. Each can also be set in the environment; see
// envName.
var globalFlags = []string{"addr", "output", "timeout", "tls-dir", "tls-ca", "tls-cert", "tls-key", "token-file"}

// register defines the global flags, with the current values of o as their defaults.
func (o *options) register(root *cobra.Command) {
	f := root.PersistentFlags()
	f.StringSliceVar(&o.addrs, "addr", o.addrs,
		"gRPC `addresses` of nodes, tried in this order, those that are not ready last; the port may be left out")
	f.StringVarP(&o.output, "output", "o", o.output, "output `format`: table or json")
	f.DurationVar(&o.timeout, "timeout", o.timeout, "timeout of each request to the cluster; by default, one that visits all keys gets 4m")
	f.StringVar(&o.tls.dir, "tls-dir", "", "use TLS with the ca.pem, client.pem and client-key.pem of this `directory`")
	f.StringVar(&o.tls.ca, "tls-ca", "", "use TLS; `file` with the CA certificates for verifying nodes; "+
		"with a token, "+pki.SystemAuthorities+" stands for those of the operating system")
	f.StringVar(&o.tls.cert, "tls-cert", "", "use TLS; `file` with the client certificate")
	f.StringVar(&o.tls.key, "tls-key", "", "use TLS; `file` with the key of the client certificate")
	f.StringVar(&o.tokenFile, "token-file", "",
		"`file` with an access token, which replaces a client certificate; "+tokenVariable+" can hold the token instead")
	_ = root.MarkPersistentFlagFilename("token-file")
	for _, name := range []string{"tls-ca", "tls-cert", "tls-key"} {
		_ = root.MarkPersistentFlagFilename(name, "pem")
	}
	_ = root.MarkPersistentFlagDirname("tls-dir")
	_ = root.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{formatTable, formatJSON}, cobra.ShellCompDirectiveNoFileComp))
}

// envName returns the name of the environment variable for a flag.
func envName(flag string) string {
	return "TKCOORD_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// resolve fills the global flags that were not given from the environment, and then validates all
// of them. formats are the output formats that cmd supports besides table and json.
func (o *options) resolve(cmd *cobra.Command, formats ...string) error {
	// A token replaces the certificate, unless only the certificate is on the command line.
	given := cmd.Flags().Changed
	prefersToken := given("token-file") || !given("tls-dir") && !given("tls-cert")
	hasDirectoryFlag := given("tls-dir") // The loop below makes given true for the flags that it sets.
	var errs []error
	for _, name := range globalFlags {
		value, set := os.LookupEnv(envName(name))
		// The directory on the command line also takes precedence over single files in the environment.
		isReplaced := given(name) || hasDirectoryFlag && strings.HasPrefix(name, "tls-")
		if !set || isReplaced {
			continue
		}
		if err := cmd.Flags().Set(name, value); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", envName(name), err))
		}
	}
	errs = append(errs, o.validate(formats...))
	if err := errors.Join(errs...); err != nil {
		return usageError{err}
	}
	if prefersToken && (o.tokenFile != "" || os.Getenv(tokenVariable) != "") {
		o.tls = tlsFlags{ca: o.tls.caFile()}
	}
	return nil
}

// validate reports every invalid option. It also adds the default port to the addresses and removes
// duplicates.
func (o *options) validate(formats ...string) error {
	var errs []error
	formats = append([]string{formatTable, formatJSON}, formats...)
	if !slices.Contains(formats, o.output) {
		errs = append(errs, fmt.Errorf("--output: got %q, want %s", o.output, strings.Join(formats, " or ")))
	}
	if o.timeout < time.Millisecond || o.timeout > time.Hour {
		errs = append(errs, fmt.Errorf("--timeout: got %v, want 1ms to 1h", o.timeout))
	}
	if len(o.addrs) == 0 {
		errs = append(errs, errors.New("--addr: want at least one address"))
	}
	var complete []string
	for _, addr := range o.addrs {
		full, err := nodeclient.ParseAddress(addr)
		if err != nil {
			errs = append(errs, fmt.Errorf("--addr: %w", err))
			continue
		}
		if !slices.Contains(complete, full) {
			complete = append(complete, full)
		}
	}
	o.addrs = complete
	if token, err := o.token(); err != nil {
		errs = append(errs, err)
	} else if token == nil || !o.tls.isServerOnly() {
		errs = append(errs, o.tls.validate())
	}
	return errors.Join(errs...)
}
