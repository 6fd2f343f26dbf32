package cli

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// accessOptions are the settings of a node for authentication and authorization.
type accessOptions struct {
	roles                                            string
	callersFile                                      string
	fleetSecretFile, monitorSecretFile               string
	gossipKeyFile                                    string
	plainGRPC, acceptsPlaintext                      bool
	appToken, edgeToken, billingToken, operatorToken tokenOptions
}

func (o *accessOptions) tokens() []*tokenOptions {
	return []*tokenOptions{&o.appToken, &o.edgeToken, &o.billingToken, &o.operatorToken}
}

func defaultAccessOptions() accessOptions {
	return accessOptions{
		roles:         rolesEnforce,
		appToken:      tokenOptions{caller: access.Identity{Name: "app", Role: access.Edge, IsOnlyForSDK: true}, purpose: "for checks"},
		edgeToken:     tokenOptions{caller: access.Identity{Name: "edge", Role: access.Edge}, purpose: "for tkcoord edge"},
		billingToken:  tokenOptions{caller: access.Identity{Name: "billing", Role: access.Support}, purpose: "for storing plans"},
		operatorToken: tokenOptions{caller: access.Identity{Name: "operator", Role: access.Operator}, purpose: "for the console and CLI"},
	}
}

// tokenOptions are the settings of a token that needs no callers file. At most one of text and file is set.
type tokenOptions struct {
	// purpose says what the token is for, in the lines that a standalone node prints at its start.
	purpose    string
	caller     access.Identity
	text, file string
	// isGenerated is true if file is in the data directory, and the node creates it if it is missing.
	isGenerated bool
}

// setting returns the name of the setting that holds the token itself.
func (o *tokenOptions) setting() string { return o.caller.Name + "-token" }

func (o *tokenOptions) isSet() bool { return o.text != "" || o.file != "" }

// register defines the token's flags. purpose completes "file with the token", and otherwise says what happens without a token.
func (o *tokenOptions) register(f *pflag.FlagSet, purpose, otherwise string) {
	f.StringVar(&o.file, o.setting()+"-file", "",
		fmt.Sprintf("`file` with the token %s; %s can hold the token instead; without both, %s", purpose, envName(o.setting()), otherwise))
	f.StringVar(&o.text, o.setting(), "", "") // see checkSecretFlags
	_ = f.MarkHidden(o.setting())             // fails only for an undefined flag
}

// open returns the token, which must be set.
func (o *tokenOptions) open(log *slog.Logger) (token access.Token, err error) {
	source := envName(o.setting())
	switch {
	case o.file == "":
		token, err = access.FixedToken(o.caller, o.text)
	case o.text != "":
		err = fmt.Errorf("--%s-file is set too, want only one of them", o.setting())
	default:
		source = "--" + o.setting() + "-file"
		token, err = access.OpenToken(o.caller, o.file, log)
	}
	if err != nil {
		return token, fmt.Errorf("%s: %w", source, err)
	}
	return token, nil
}

// listTokenFiles returns the files of the tokens, so that a running node can report an invalid one.
func (o *accessOptions) listTokenFiles() (files []service.ReloadedFile) {
	for _, t := range o.tokens() {
		check := func() error {
			_, err := access.OpenToken(t.caller, t.file, slog.New(slog.DiscardHandler))
			return err
		}
		if t.file != "" {
			files = append(files, service.ReloadedFile{Flag: t.setting() + "-file", Check: secretfile.NewChecker(t.file, check).Read})
		}
	}
	return files
}

// hasCallers reports whether any token or callers file is set.
func (o *accessOptions) hasCallers() bool {
	return o.callersFile != "" || slices.ContainsFunc(o.tokens(), (*tokenOptions).isSet)
}

// openCallers opens the callers file and the tokens, except for generated tokens that do not exist yet. o.hasCallers must be true.
func (o *accessOptions) openCallers(log *slog.Logger) (*access.Callers, error) {
	var tokens []access.Token
	var errs []error
	for _, t := range o.tokens() {
		if !t.isSet() {
			continue
		}
		token, err := t.open(log)
		switch {
		case err == nil:
			tokens = append(tokens, token)
		case !t.isGenerated || !errors.Is(err, fs.ErrNotExist):
			errs = append(errs, err)
		}
	}
	callers, err := access.OpenCallers(o.callersFile, log, tokens...)
	if err != nil {
		errs = append(errs, fmt.Errorf("--callers: %w", err))
	}
	return callers, errors.Join(errs...)
}

// Values of --roles.
const (
	rolesEnforce = "enforce"
	rolesWarn    = "warn"
)

func (o *accessOptions) register(f *pflag.FlagSet) {
	f.StringVar(&o.roles, "roles", o.roles, "`mode` for calls that the caller's role does not permit: "+
		"enforce rejects them, and warn only records them; see tkcoord doctor refused")
	f.StringVar(&o.callersFile, "callers", "",
		"`file` that assigns roles to tokens, and to certificates without a role; see docs/operators/security.md")
	for _, t := range o.tokens() {
		t.register(f, fmt.Sprintf("of the caller %s, which has the role %s", t.caller.Name, t.caller.Role), "--standalone generates one")
	}
	f.BoolVar(&o.plainGRPC, "tls-terminated-by-proxy", false,
		"a proxy or mesh terminates TLS, so --grpc is plaintext; callers and nodes authenticate with tokens, see --callers")
	f.BoolVar(&o.acceptsPlaintext, "accept-plaintext", false,
		"while clients move to TLS: also serve those that send a token without TLS, at the same ports")
	f.StringVar(&o.gossipKeyFile, "gossip-key-file", "", "`file` with the gossip keys, each 16, 24 or 32 bytes in base64, "+
		"one per line: the first is used to encrypt, and all are accepted. "+
		"Required unless --gossip is a loopback address. "+envName("gossip-key")+" can hold the key instead")
	f.StringVar(&o.fleetSecretFile, "fleet-secret-file", "",
		"`file` with the secrets of the Fleet service, one per line; callers must present one. "+secretEnvHelp("fleet-secret"))
	f.StringVar(&o.monitorSecretFile, "monitor-secret-file", "",
		"`file` with the secrets of the Monitor service, one per line; callers must present one, and nodes present the first. "+
			secretEnvHelp("monitor-secret"))
}

// validate reports the settings that are invalid or inconsistent, and a file of callers that
// cannot be used. hasTLS is true if the node has certificates.
func (o *accessOptions) validate(hasTLS, isStandalone bool) error {
	var errs []error
	if o.roles != rolesEnforce && o.roles != rolesWarn {
		errs = append(errs, fmt.Errorf("--roles: got %q, want enforce or warn", o.roles))
	}
	if o.plainGRPC && !o.hasCallers() {
		errs = append(errs, errors.New("--tls-terminated-by-proxy: without certificates callers need tokens: give --callers"))
	}
	terminatesTLS := hasTLS && !o.plainGRPC
	mayAcceptPlaintext := terminatesTLS && o.hasCallers()
	if o.acceptsPlaintext && !mayAcceptPlaintext {
		errs = append(errs, errors.New("--accept-plaintext: it needs --tls-cert and tokens, and no --tls-terminated-by-proxy"))
	}
	if !o.hasCallers() {
		return errors.Join(errs...)
	}
	c, err := o.openCallers(slog.New(slog.DiscardHandler))
	if err != nil {
		return errors.Join(append(errs, err)...)
	}
	needsNodeToken := !isStandalone && (o.plainGRPC || !hasTLS)
	err = c.Check(needsNodeToken)
	if err != nil && o.callersFile != "" {
		err = fmt.Errorf("--callers: %w", err)
	}
	return errors.Join(append(errs, err)...)
}

// configure sets the authorization fields of c. It opens the callers file and the secret files.
func (o *accessOptions) configure(c *server.Config, d *serviceOptions, log *slog.Logger) (err error) {
	c.Lenient, c.IsBehindProxy, c.AcceptsPlaintext = o.roles == rolesWarn, o.plainGRPC, o.acceptsPlaintext
	if o.hasCallers() {
		c.Callers, err = o.openCallers(log)
		if err != nil {
			return err
		}
	}
	c.FleetSecrets, err = openSecrets(d.fleetSecret, o.fleetSecretFile, log)
	if err != nil {
		return err
	}
	c.MonitorSecrets, err = openSecrets(d.monitorSecret, o.monitorSecretFile, log)
	return err
}

// openGossipKeys returns a function that returns the current gossip keys. The keys come from the
// file at path or, if path is empty, from setting. If both are empty, the function is nil.
func openGossipKeys(setting, path string, log *slog.Logger) (func() [][]byte, error) {
	parse := func(text []byte) (all [][]byte, err error) {
		for i, line := range strings.Fields(string(text)) {
			key, err := base64.StdEncoding.DecodeString(line)
			if err != nil || !slices.Contains([]int{16, 24, 32}, len(key)) {
				// NB: err is left out of the message, so that nothing about the key is revealed.
				return nil, fmt.Errorf("key %d: want 16, 24 or 32 bytes in base64, as from: head -c 32 /dev/urandom | base64", i+1)
			}
			all = append(all, key)
		}
		if len(all) == 0 {
			return nil, errors.New("the file contains no key")
		}
		return all, nil
	}
	if path != "" {
		f, err := secretfile.Open(path, log, parse)
		if err != nil {
			return nil, err
		}
		return f.Current, nil
	}
	if setting == "" {
		return nil, nil
	}
	keys, err := parse([]byte(setting))
	return func() [][]byte { return keys }, err
}

// openSecrets returns a function that returns the current secrets: the lines of the file at path,
// followed by setting. Either argument may be empty.
func openSecrets(setting, path string, log *slog.Logger) (func() []string, error) {
	var own []string
	if setting != "" {
		own = []string{setting}
	}
	if path == "" {
		return func() []string { return own }, nil
	}
	f, err := secretfile.Open(path, log, func(text []byte) ([]string, error) {
		var all []string
		for line := range strings.Lines(string(text)) {
			if s := strings.TrimSpace(line); s != "" {
				all = append(all, s)
			}
		}
		if len(all) == 0 {
			return nil, errors.New("the file contains no secret")
		}
		for i, s := range all {
			if !isSendableSecret(s) {
				return nil, fmt.Errorf("secret %d cannot be sent in gRPC metadata, want at most %d printable ASCII characters",
					i+1, maxSecretLength)
			}
		}
		return append(all, own...), nil
	})
	if err != nil {
		return nil, err
	}
	return f.Current, nil
}
