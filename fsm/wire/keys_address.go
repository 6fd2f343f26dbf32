package wire

import (
	"fmt"
	"net/netip"
	"strings"
)

// clientPrefixBits is the default length of the prefix under which the requests of an IPv6 client count.
const clientPrefixBits = 64

// WarnOfAddressKey returns a warning if key is an IPv6 address or network that is not itself the key under which forward
// authentication and the middleware count its requests by default. Otherwise it returns "".
func WarnOfAddressKey(key string) string {
	host, bits, isNetwork := strings.Cut(key, "/")
	addr, err := netip.ParseAddr(strings.TrimSuffix(strings.TrimPrefix(host, "["), "]"))
	isIPv6 := err == nil && addr.Is6()
	isPrefixLength := bits != "" && strings.Trim(bits, "0123456789") == ""
	if !isIPv6 || isNetwork && !isPrefixLength {
		return ""
	}
	const effect = "This change applies only to requests with exactly the key that it names"
	if addr.Is4In6() {
		return fmt.Sprintf("%s is an IPv6 address, whose requests forward authentication and the middleware count under the key %s. %s",
			key, addr.Unmap(), effect)
	}
	prefix := netip.PrefixFrom(addr.WithZone(""), clientPrefixBits).Masked()
	if key == prefix.Addr().String() {
		return ""
	}
	return fmt.Sprintf("%s is an IPv6 address, whose requests forward authentication and the middleware count under its prefix, "+
		"by default %s with the key %s. %s", key, prefix, prefix.Addr(), effect)
}
