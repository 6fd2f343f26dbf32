package cli

import (
	"crypto/x509"
	"net"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/tkcoord/tkcoord/access"
	"github.com/tkcoord/tkcoord/internal/ca"
)

// asBefore takes what no flag says from the certificate that is replaced, if there is one: whoever
// renews it needs to say nothing again, and cannot give it to another cluster by an omission.
func asBefore(cmd *cobra.Command, req *ca.Request, role access.Role) {
	was, err := certified(req.Dir, req.Name, role == access.Node)
	if err != nil {
		return // it is the first one, or nothing that could be renewed
	}
	if !cmd.Flags().Changed("cluster") && was.Cluster != "" {
		req.Cluster = was.Cluster
	}
	if !cmd.Flags().Changed("host") {
		req.Hosts = was.Hosts
	}
	if !cmd.Flags().Changed("policy") && was.Role == role {
		req.Policies = was.Policies
	}
}

// certified returns the request that would make the certificate of a node or a client again that
// lies in a directory.
func certified(dir, name string, node bool) (was ca.Request, err error) {
	kind := "client-"
	if node {
		kind = "node-"
	}
	c, err := readCertificate(filepath.Join(dir, kind+name+".pem"))
	if err != nil {
		return was, err
	}
	was = ca.Request{Dir: dir, Name: name}
	if node {
		was.Cluster, was.Hosts = nodeNames(c, name)
	} else if len(c.URIs) > 0 {
		was.Cluster = c.URIs[0].Host
		id, _ := access.IdentifyCertificate(c, was.Cluster) // without a role it has no policies either
		was.Role, was.Policies = id.Role, id.Policies
	}
	return was, nil
}

// nodeNames returns the cluster of a node's certificate, and the hosts that not each node has.
func nodeNames(c *x509.Certificate, node string) (cluster string, hosts []string) {
	for _, name := range c.DNSNames {
		rest, own := strings.CutPrefix(name, node+".")
		of, ours := strings.CutSuffix(rest, ".tkcoord")
		switch {
		case own && ours && cluster == "":
			cluster = of
		case name != "localhost":
			hosts = append(hosts, name)
		}
	}
	for _, ip := range c.IPAddresses {
		if !ip.Equal(net.IPv4(127, 0, 0, 1)) && !ip.Equal(net.IPv6loopback) {
			hosts = append(hosts, ip.String())
		}
	}
	return cluster, hosts
}
