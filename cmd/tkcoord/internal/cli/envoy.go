package cli

import (
	"fmt"
	"net"
	"strconv"

	"github.com/spf13/pflag"

	"github.com/tkcoord/tkcoord/server"
)

// envoyOptions are the settings of the listener for Envoy proxies.
type envoyOptions struct {
	address  string // empty if there is no listener
	insecure bool
}

func (o *envoyOptions) register(f *pflag.FlagSet, usageSuffix string) {
	f.StringVar(&o.address, "envoy", "", "`address` for Envoy's rate limit service, such as 127.0.0.1:7704; "+usageSuffix)
	f.BoolVar(&o.insecure, "envoy-insecure", false, "serve --envoy without TLS and roles: anyone who reaches it may use up budgets")
}

// validate reports the first invalid setting. exposed is true if the node is allowed to listen on
// addresses that other machines can reach.
func (o *envoyOptions) validate(exposed bool) error {
	if o.address == "" {
		return nil
	}
	host, port, err := net.SplitHostPort(o.address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	switch {
	case err != nil:
		return fmt.Errorf("--envoy: got %q, want HOST:PORT", o.address)
	case host != "localhost" && !net.ParseIP(host).IsLoopback() && !exposed && !o.insecure:
		return fmt.Errorf("--envoy: %q is reachable from other machines, and there is no TLS: "+
			"add --envoy-insecure if everyone who reaches it may use up budgets", o.address)
	}
	return nil
}

// forNode returns the settings of node i of a development cluster, whose port is higher by 10·i. o
// must be valid.
func (o envoyOptions) forNode(i int) envoyOptions {
	host, port, _ := net.SplitHostPort(o.address)
	if n, _ := strconv.Atoi(port); n != 0 {
		o.address = net.JoinHostPort(host, strconv.Itoa(n+10*i))
	}
	return o
}

// envoyAddress returns prefix followed by the address of the Envoy listener, or "" if s has none.
func envoyAddress(prefix string, s *server.Server) string {
	if s.EnvoyAddr() == nil {
		return ""
	}
	return prefix + s.EnvoyAddr().String()
}

// envoyLine returns a line with the addresses of the Envoy listeners of a development cluster, or
// "" if it has none.
func (c *devCluster) envoyLine() (line string) {
	for _, x := range append([]*devCluster{c}, c.regions...) {
		for _, m := range x.members {
			line += envoyAddress(" ", m.server)
		}
	}
	if line == "" {
		return ""
	}
	return wrapText("", "for Envoy:"+line)
}
