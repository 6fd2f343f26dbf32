package cli

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
	"github.com/tkcoord/tkcoord/transport"
	"github.com/tkcoord/tkcoord/transport/store"
)

// standaloneOptions are the settings of a node that is a whole deployment. docs/decisions/standalone.md has the reasons.
type standaloneOptions struct {
	isOn bool
	// policies is the path of the policy file or directory, or "" if clients manage the policies.
	policies string
}

// These defaults differ from those of a node in a cluster. The name is not the host's, which changes with each container.
const (
	standaloneNodeID     = "node-1"
	standaloneAPIAddress = "127.0.0.1:7705"
	// A start replays the log after the last snapshot, and no other node decides requests meanwhile.
	standaloneSnapshotBytes = 4 << 20
)

// clusterOnlySettings are the settings that would have no effect on a standalone node.
var clusterOnlySettings = []string{"raft", "gossip", "join", "gossip-key", "gossip-key-file", "parent", "non-voter"}

func (o *standaloneOptions) register(f *pflag.FlagSet) {
	f.BoolVar(&o.isOn, "standalone", false, "run as the only node, with tokens, and without init or ports for Raft and gossip")
	f.StringVar(&o.policies, "policies", "",
		"with --standalone: `file` or directory with all policies, applied at each start and after each edit; other changes are refused")
}

// resolveStandalone fills in the defaults of a standalone node for the flags that are not set. It reports the flags that such a node
// would ignore.
func (o *serveOptions) resolveStandalone(flags *pflag.FlagSet) error {
	if !o.standalone.isOn {
		return nil
	}
	if !flags.Changed("node-id") { // The directory may come from a restore, or from a cluster that has shrunk.
		owner, _ := transport.ReadOwner(o.data)
		o.nodeID = cmp.Or(owner, standaloneNodeID)
	}
	if !flags.Changed("snapshot-bytes") {
		o.tuning.SnapshotBytes = standaloneSnapshotBytes
	}
	if !flags.Changed("api") {
		o.api.Address = standaloneAPIAddress
	}
	for _, t := range o.access.tokens() {
		if !t.isSet() && !o.insecure {
			t.file, t.isGenerated = filepath.Join(o.data, t.caller.Name+".token"), true
		}
	}
	var errs []error
	for _, name := range clusterOnlySettings {
		if flags.Changed(name) {
			errs = append(errs, fmt.Errorf("--%s: a standalone node has no peers: leave the setting out, "+
				"or leave out --standalone as docs/operators/growing.md describes", name))
		}
	}
	return errors.Join(errs...)
}

// validateStandalone reports the settings that contradict --standalone or need it, and what would make a first start a mistake.
func (o *serveOptions) validateStandalone() error {
	var errs []error
	refuse := func(isWrong bool, text string) {
		if isWrong {
			errs = append(errs, errors.New(text))
		}
	}
	if !o.standalone.isOn {
		refuse(o.standalone.policies != "", "--policies: it needs --standalone; a cluster takes its policies from "+
			"tkcoord init --policies, and later from tkcoord policy apply")
		_, err := os.Stat(filepath.Join(o.data, tokensMarker))
		hadTokens, authenticates := err == nil, o.hasTLS() || o.access.hasCallers()
		refuse(hadTokens && !authenticates && !o.insecure, "--data: "+o.data+" belongs to a standalone node "+
			"with tokens, and this node would serve callers without a token: add --standalone, or give --insecure if that is meant")
		return errors.Join(errs...)
	}
	refuse(o.insecure && (o.access.hasCallers() || o.hasTLS()), "--insecure: it makes a standalone node serve everyone, "+
		"but the node also has tokens, --callers or a certificate: leave out --insecure, which tokens without TLS do not need")
	refuse(o.access.roles == rolesWarn, "--roles: with warn, a standalone node would serve callers without a token: "+
		"leave it out, or give --insecure if that is meant")
	refuse(o.envoy.insecure && !o.insecure, "--envoy-insecure: a standalone node needs a token for every call: "+
		"let Envoy send the application's token in the initial_metadata of its grpc_service, or give --insecure")
	refuse(o.access.plainGRPC && o.hasTLS(), "--tls-terminated-by-proxy: a standalone node would then not use its certificate: "+
		"leave out one of them")
	if _, isUnused := transport.ReadOwner(o.data); isUnused && len(errs) == 0 {
		errs = append(errs, o.checkNoBackups(), o.checkPolicyFile())
	}
	return errors.Join(errs...)
}

// checkPolicyFile returns what is wrong with the node's policy file, if it has one.
func (o *serveOptions) checkPolicyFile() error {
	if o.standalone.policies == "" {
		return nil
	}
	if err := o.newPolicyFile(slog.New(slog.DiscardHandler)).Check(context.Background()); err != nil {
		return fmt.Errorf("--policies: %w", err)
	}
	return nil
}

// newPolicyFile returns the value of server.Config.PolicyFile.
func (o *serveOptions) newPolicyFile(log *slog.Logger) *service.PolicyFile {
	if o.standalone.policies == "" {
		return nil
	}
	path, tokenFile := o.standalone.policies, o.access.operatorToken.file
	if path != stdinPath {
		path = absolutePath(path) // The working directory may be replaced, for example behind a symbolic link.
	}
	return &service.PolicyFile{
		Path: path,
		Read: func(ctx context.Context) (service.PolicyFileContent, error) {
			return readPolicyFile(ctx, path, log)
		},
		FormatCommand: func(forgotten []string) string {
			command := "tkcoord policy apply -f " + shellWord(path) + " --prune"
			if tokenFile != "" {
				command += " --token-file " + shellWord(absolutePath(tokenFile))
			}
			if len(forgotten) > 0 {
				command += " --yes " + forgetFlag(forgotten)
			}
			return command
		},
	}
}

// absolutePath returns a form of path that can be pasted into a shell with another working directory, if there is one.
func absolutePath(path string) string {
	absolute, _ := filepath.Abs(path)
	return cmp.Or(absolute, path)
}

// readPolicyFile implements service.PolicyFile.Read for the file or directory at path.
func readPolicyFile(ctx context.Context, path string, log *slog.Logger) (service.PolicyFileContent, error) {
	loaded, err := runInterruptible(ctx, func() (*policySources, error) {
		info, err := os.Stat(path)
		isPipeOrDevice := err == nil && !info.IsDir() && !info.Mode().IsRegular()
		if path == stdinPath || isPipeOrDevice {
			return nil, fmt.Errorf("got %s, want a file or directory that the node can read again", path)
		}
		return loadPolicySources([]string{path}, nil)
	})
	if errors.Is(err, errInterrupted) {
		err = fmt.Errorf("read %s: %w", path, ctx.Err())
	}
	if err != nil {
		return service.PolicyFileContent{}, err
	}
	digest := sha256.New()
	for _, source := range loaded.sources {
		fmt.Fprintf(digest, "%q %x\n", source.Name, sha256.Sum256(source.Data))
	}
	return service.PolicyFileContent{
		Revision: service.Revision(digest.Sum(nil)),
		Parse:    func() ([]policy.Policy, error) { return parsePolicyFile(path, loaded, log) },
	}, nil
}

// parsePolicyFile returns the policies that were loaded from path, of which there is at least one, and logs their warnings.
func parsePolicyFile(path string, loaded *policySources, log *slog.Logger) ([]policy.Policy, error) {
	f, err := policy.ParseAll(loaded.sources, false)
	if err != nil {
		return nil, err
	}
	if len(f.Policies) == 0 { // Applying such a file, which may be truncated, would delete all policies.
		return nil, fmt.Errorf("%s defines no policy", path)
	}
	for _, warning := range f.Warnings.List {
		loaded.warnings = append(loaded.warnings, warning.String())
	}
	for _, warning := range loaded.warnings {
		log.Warn("the policy file has a warning", "warning", warning)
	}
	return f.Policies, nil
}

// explainOpenError is like explainStartError, but knows that a standalone node cannot get lost data from other nodes.
func (o *serveOptions) explainOpenError(err error) error {
	if explained := o.explainHistoryError(err); explained != nil {
		return explained
	}
	if o.standalone.isOn && (errors.Is(err, store.ErrIncomplete) || errors.Is(err, store.ErrDamaged)) {
		return hint(err, "if it cannot be repaired, move the data directory away and restore a backup; "+
			"see Backups in docs/operators/standalone.md")
	}
	return explainStartError(err)
}

// tokensMarker is the file in the data directory that says that a standalone node with tokens has used the directory.
const tokensMarker = "needs-tokens"

// generateTokens creates the files of a standalone node's generated tokens and its tokensMarker, unless they exist.
func (o *serveOptions) generateTokens() error {
	if !o.standalone.isOn || o.insecure {
		return nil
	}
	if err := os.MkdirAll(o.data, 0o700); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	files := map[string]string{filepath.Join(o.data, tokensMarker): "A node without authentication needs --insecure to start here."}
	for _, t := range o.access.tokens() {
		if t.isGenerated {
			files[t.file] = rand.Text() // The text has 128 random bits.
		}
	}
	for path, text := range files {
		if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := store.WriteFile(path, []byte(text+"\n")); err != nil {
			return fmt.Errorf("data directory: %w", err)
		}
	}
	return nil
}

// describeAccess returns the lines that tell the user of a standalone node how to reach it, and where its tokens are.
func (o *serveOptions) describeAccess(s *server.Server) string {
	if !o.standalone.isOn {
		return ""
	}
	var text strings.Builder
	otherTokens := o.access.tokens()
	if s.APIAddr() != nil {
		otherTokens = slices.DeleteFunc(otherTokens, func(t *tokenOptions) bool { return t == &o.access.appToken })
		url := o.apiURL(s)
		fmt.Fprintf(&text, "\nThe console is at %s/\nAn application needs:\n    TKCOORD_URLS=%[1]s\n", url)
		if app := &o.access.appToken; app.file != "" {
			fmt.Fprintf(&text, "    TKCOORD_TOKEN_FILE=%s\n", shellWord(absolutePath(app.file)))
		} else if app.isSet() {
			fmt.Fprintf(&text, "    TKCOORD_TOKEN=$%s\n", envName(app.setting()))
		}
		if o.tls.CA != "" {
			fmt.Fprintf(&text, "    TKCOORD_TLS_CA=%s\n", shellWord(absolutePath(o.tls.CA)))
		}
	}
	if o.insecure {
		return text.String() + "No call needs a token, because of --insecure.\n\n"
	}
	for _, t := range otherTokens {
		place := envName(t.setting())
		if t.file != "" {
			place = absolutePath(t.file)
		}
		fmt.Fprintf(&text, "The %s token, %s, is in %s\n", t.caller.Name, t.purpose, place)
	}
	return text.String() + "\n"
}

// apiURL returns a URL at which this machine reaches the node's HTTP API. With TLS, its host is one that the certificate has.
func (o *serveOptions) apiURL(s *server.Server) string {
	host, port, _ := net.SplitHostPort(s.APIAddr().String()) // The address is that of a TCP listener.
	if net.ParseIP(host).IsUnspecified() {
		host = cmp.Or(o.advertise, "127.0.0.1")
	}
	if !o.hasTLS() {
		return "http://" + net.JoinHostPort(host, port)
	}
	return "https://" + net.JoinHostPort(certifiedHost(s.Node().TLS().Certificate(), host), port)
}

// certifiedHost returns preferred if the certificate is valid for that host, and otherwise one for which it is, if it names any.
func certifiedHost(certificate *x509.Certificate, preferred string) string {
	if certificate.VerifyHostname(preferred) == nil {
		return preferred
	}
	for _, name := range certificate.DNSNames {
		if isResolvable := !strings.HasPrefix(name, "*") && !strings.HasSuffix(name, ".tkcoord"); isResolvable {
			return name
		}
	}
	if len(certificate.IPAddresses) > 0 {
		return certificate.IPAddresses[0].String()
	}
	return preferred
}
