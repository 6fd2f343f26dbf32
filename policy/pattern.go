package policy

import (
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"strings"
)

// A pattern in CIDR notation matches the keys that are addresses in that network, or smaller networks.
// Another pattern without a * is exactly one key. In any other pattern, * stands for any text, \* for an asterisk,
// and \\ for a backslash. Any other backslash stands for itself.

// MaxPatternLen bounds the length of a pattern, in bytes.
const MaxPatternLen = 1024

// splitPattern returns the literal texts before, between and after the wildcards of a pattern.
func splitPattern(pattern string) [][]byte {
	if !strings.Contains(pattern, "*") {
		return [][]byte{[]byte(pattern)}
	}
	var pieces [][]byte
	var piece []byte
	for i := 0; i < len(pattern); i++ {
		switch rest := pattern[i:]; {
		case rest[0] == '*':
			pieces, piece = append(pieces, piece), nil
		case strings.HasPrefix(rest, `\*`), strings.HasPrefix(rest, `\\`):
			piece = append(piece, rest[1])
			i++
		default:
			piece = append(piece, rest[0])
		}
	}
	return append(pieces, piece)
}

// ExactKey returns the only key that a pattern matches. ok is false if the pattern has a wildcard, or is a network.
func ExactKey(pattern string) (key string, ok bool) {
	if _, isNetwork := parseNetwork(pattern); isNetwork {
		return "", false
	}
	if pieces := splitPattern(pattern); len(pieces) == 1 {
		return string(pieces[0]), true
	}
	return "", false
}

// exactPattern returns the pattern that matches only key.
func exactPattern(key string) string {
	if !strings.Contains(key, "*") {
		return key
	}
	return strings.NewReplacer(`\`, `\\`, `*`, `\*`).Replace(key)
}

// networkLike matches the patterns that are meant as networks. A mistake in one of them would otherwise make it a key that
// no request has.
var networkLike = regexp.MustCompile(`^(\d+(\.\d+){2,}|[[:xdigit:]]*(:[[:xdigit:].]*){2,})/[\d.]+$`)

// checkPattern returns an error if name is neither a key nor a valid pattern.
func checkPattern(name string) error {
	if !isPrintable(name, MaxPatternLen) || isReservedKey(name) {
		return fmt.Errorf("a pattern has 1 to %d bytes of UTF-8 without control characters", MaxPatternLen)
	}
	if _, ok := parseNetwork(name); !ok && networkLike.MatchString(name) {
		return errors.New("is not a valid network: write an address and the length of its prefix, as in 10.0.0.0/8 or 2001:db8::/32")
	}
	return nil
}

// checkNetworks returns an error if two patterns are the same network, of which only one could apply.
func checkNetworks(patterns Sizes) error {
	names := make(map[netip.Prefix]string)
	for name := range patterns.All() {
		network, ok := parseNetwork(name)
		if !ok {
			continue
		}
		if other, isTaken := names[network]; isTaken {
			return fmt.Errorf("%q and %q are the same network: remove one of them", other, name)
		}
		names[network] = name
	}
	return nil
}

// parseNetwork parses a pattern in CIDR notation. The result has no bits beyond its prefix.
func parseNetwork(pattern string) (network netip.Prefix, ok bool) {
	if !strings.Contains(pattern, "/") {
		return network, false
	}
	network, ok = parseAddressKey(pattern)
	return network.Masked(), ok
}

// parseAddressKey parses a key that is an IP address, or a network such as the /64 of an IPv6 client. An address
// becomes the network that has only that address. An IPv4 address in the notation of IPv6 is read as IPv4, and
// the zone of an address is ignored.
func parseAddressKey(key string) (network netip.Prefix, ok bool) {
	if addr, err := netip.ParseAddr(key); err == nil {
		return netip.PrefixFrom(addr.Unmap(), addr.Unmap().BitLen()), true
	}
	network, err := netip.ParsePrefix(key)
	const mappedBits = 96 // the length of ::ffff:0:0/96
	if network.Addr().Is4In6() && network.Bits() >= mappedBits {
		network = netip.PrefixFrom(network.Addr().Unmap(), network.Bits()-mappedBits)
	}
	return network, err == nil
}
