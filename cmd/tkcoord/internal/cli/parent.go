package cli

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net"

	"github.com/spf13/pflag"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/internal/nodeclient"
	"github.com/tkcoord/tkcoord/internal/security/pki"
	"github.com/tkcoord/tkcoord/internal/security/secretfile"
	"github.com/tkcoord/tkcoord/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// parentOptions are the settings that make a node's cluster a region of another cluster.
type parentOptions struct {
	addresses     []string
	ca, tokenFile string
}

func (o *parentOptions) register(f *pflag.FlagSet) {
	f.StringSliceVar(&o.addresses, "parent", nil, "gRPC `addresses` of the parent cluster; this cluster becomes its region, "+
		"named by --cluster, after 'tkcoord region add' is run there. Set it on all nodes; "+
		"the port may be left out; see docs/operators/three-sites.md")
	f.StringVar(&o.ca, "parent-ca", "",
		"`file` with the CA certificates for verifying the parent; the default is --tls-ca")
	f.StringVar(&o.tokenFile, "parent-token-file", "", "`file` with this region's token, for a parent that has no TLS of its own")
}

// validateParent reports the parent settings that are invalid or conflict with other settings. It
// adds the default port to addresses that have none.
func (o *serveOptions) validateParent() error {
	p, secure := &o.parent, o.tls != pki.Files{}
	var errs []error
	for i, given := range p.addresses {
		a, err := nodeclient.ParseAddress(given)
		host, _, _ := net.SplitHostPort(a)
		p.addresses[i] = a
		switch {
		case err != nil:
			errs = append(errs, fmt.Errorf("--parent: %w, the --grpc of a node of the parent", err))
		case a == o.grpc:
			errs = append(errs, fmt.Errorf("--parent: %s is this node itself", a))
		case host != "localhost" && !net.ParseIP(host).IsLoopback() && !secure && !o.insecure:
			errs = append(errs, fmt.Errorf("--parent: %s is on another machine: give --tls-cert, --tls-key and --tls-ca, "+
				"or --insecure if you trust everyone on the network path", a))
		}
	}
	switch {
	case len(p.addresses) == 0 && p.ca+p.tokenFile != "":
		errs = append(errs, errors.New("--parent-ca, --parent-token-file: they need --parent"))
	case len(p.addresses) > 0 && o.cluster == transport.DefaultNodeConfig().Cluster:
		errs = append(errs, errors.New("--parent: a region needs a name of its own: give --cluster, such as --cluster eu"))
	case p.ca != "" && (!secure || p.tokenFile != ""):
		errs = append(errs, errors.New("--parent-ca: it needs --tls-cert, --tls-key and --tls-ca, and no --parent-token-file"))
	}
	return errors.Join(errs...)
}

// config returns the configuration for connecting to the parent. The node authenticates with its
// token if it has one, and otherwise with its certificate.
func (o *parentOptions) config(files pki.Files, denied *pki.DenyList, log *slog.Logger) (federation.Config, error) {
	c, creds := federation.Config{Addresses: o.addresses}, insecure.NewCredentials()
	switch {
	case o.tokenFile != "":
		token, err := secretfile.OpenToken(o.tokenFile, log)
		if err != nil {
			return c, fmt.Errorf("--parent-token-file: %w", err)
		}
		c.Options = append(c.Options, grpc.WithPerRPCCredentials(token))
	case len(o.addresses) > 0 && files != pki.Files{}:
		files.CA = cmp.Or(o.ca, files.CA)
		t, err := files.Open(log)
		if err != nil {
			return c, fmt.Errorf("--parent-ca: %w", err)
		}
		if err := t.UseDenyList(denied); err != nil {
			return c, err
		}
		creds = t.Credentials()
	}
	c.Options = append(c.Options, grpc.WithTransportCredentials(creds))
	return c, nil
}
