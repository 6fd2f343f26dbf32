// Package clientip derives a rate limit key from the IP address of a request's client.
//
// Behind proxies, the client's address is in the X-Forwarded-For header. But any client can send
// that header, and could get a new key for each request by varying it. The header is therefore
// ignored unless a [Trust] says which proxies to trust.
package clientip

import (
	"errors"
	"fmt"
	"iter"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// Trust says which proxies in front of the server are trusted. The zero Trust
// trusts none: the client's address is that of the connection.
type Trust struct {
	hops int
	nets []netip.Prefix
}

// Hops trusts the n proxies nearest to the server. Take the list of forwarded addresses followed by
// the address of the connection: the client's address is the entry n places before the last, or the
// first entry if the list is shorter. If n is too large, clients can choose their own key. Hops
// returns an error if n is negative.
func Hops(n int) (Trust, error) {
	if n < 0 {
		return Trust{}, fmt.Errorf("%d trusted hops, want 0 or more", n)
	}
	return Trust{hops: n}, nil
}

// Networks trusts the proxies in the given networks, which are in CIDR notation or single
// addresses. Take the list of forwarded addresses followed by the address of the connection: the
// client's address is the last entry that is in none of the networks, or the first entry if all are
// trusted. The error lists every network that cannot be parsed.
func Networks(cidrs ...string) (Trust, error) {
	var errs []error
	t := Trust{nets: make([]netip.Prefix, 0, len(cidrs))}
	for _, c := range cidrs {
		p, err := network(c)
		if err != nil {
			errs = append(errs, fmt.Errorf("trusted network %q: %w", c, err))
		}
		t.nets = append(t.nets, p)
	}
	if err := errors.Join(errs...); err != nil {
		return Trust{}, err
	}
	return t, nil
}

// network parses a network in CIDR notation, or a single address. It converts a network of
// IPv4-mapped IPv6 addresses to IPv4.
func network(s string) (netip.Prefix, error) {
	if !strings.Contains(s, "/") {
		a, err := netip.ParseAddr(s)
		if err != nil {
			return netip.Prefix{}, err
		}
		return netip.PrefixFrom(a.Unmap(), a.Unmap().BitLen()), nil
	}
	p, err := netip.ParsePrefix(s)
	if err != nil {
		return netip.Prefix{}, err
	}
	if p.Addr().Is4In6() && p.Bits() >= 96 {
		p = netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
	}
	return p.Masked(), nil
}

// A Rule derives keys from client addresses. It is safe for concurrent use.
type Rule struct {
	Trust Trust
	// IPv6Prefix is the number of leading bits of an IPv6 address that form the key, from 0 to 128;
	// other values mean 64. A client usually controls a whole /64. With a longer prefix a client
	// can change its key, and with a shorter one neighboring clients share a key. IPv4 addresses
	// are always used in full.
	IPv6Prefix int
	// Fallback is the key of all requests whose address is missing or malformed.
	Fallback string
}

// Default returns a rule that trusts no proxy, with an IPv6Prefix of 64 and the
// Fallback "anon".
func Default() Rule { return Rule{IPv6Prefix: 64, Fallback: "anon"} }

// Key returns the key of a request. peer is the other end of the connection,
// with or without a port; forwarded are the values of X-Forwarded-For in the
// order of their lines.
//
// An entry may have a port, as in 192.0.2.1:4711 or [2001:db8::1]:4711. An entry
// that is not an address, such as "unknown" or an empty one, keeps its place in
// the list and is in no trusted network. If it is in the client's place, the key
// is Fallback. A proxy that appends a port to an IPv6 address must use brackets,
// because a port of up to four digits cannot be told from a part of the address.
func (r Rule) Key(peer string, forwarded []string) string {
	a := r.client(parseAddress(peer), forwarded)
	if !a.IsValid() {
		return r.Fallback
	}
	if a.Is4() {
		return a.String()
	}
	bits := r.IPv6Prefix
	if bits < 0 || bits > 128 {
		bits = 64
	}
	p, err := a.Prefix(bits)
	if err != nil {
		return r.Fallback
	}
	return p.Addr().String()
}

// client returns the client's address, or the zero Addr if that is missing or malformed. It walks
// from the peer towards the client, one entry for each trusted proxy, and so never reads what the
// client wrote.
func (r Rule) client(peer netip.Addr, forwarded []string) netip.Addr {
	current, hops := peer, r.Trust.hops
	for entry := range entriesBackward(forwarded) {
		if hops <= 0 && !r.Trust.contains(current) {
			break
		}
		current = parseAddress(entry)
		hops--
	}
	return current
}

func (t Trust) contains(a netip.Addr) bool {
	for _, n := range t.nets {
		if n.Contains(a) {
			return true
		}
	}
	return false
}

// entriesBackward yields the entries of X-Forwarded-For from the last to the first. It yields empty
// and malformed entries too: if the entry of a trusted proxy were skipped, an entry that the client
// wrote would take its place.
func entriesBackward(lines []string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, line := range slices.Backward(lines) {
			for end := len(line); end >= 0; {
				comma := strings.LastIndexByte(line[:end], ',')
				if !yield(strings.Trim(line[comma+1:end], " \t")) {
					return
				}
				end = comma
			}
		}
	}
}

// parseAddress parses an address with an optional port, and drops the port. The result is invalid
// if s is malformed.
func parseAddress(s string) netip.Addr {
	a := parseHost(s)
	if colon := strings.LastIndexByte(s, ':'); !a.IsValid() && colon >= 0 {
		if _, err := strconv.ParseUint(s[colon+1:], 10, 16); err == nil {
			return parseHost(s[:colon])
		}
	}
	return a
}

// parseHost parses IPv4 in strict dotted decimal, or IPv6 with optional brackets and zone. The
// result is invalid if s is neither.
func parseHost(s string) netip.Addr {
	if strings.HasPrefix(s, "[") && strings.HasSuffix(s, "]") {
		s = s[1 : len(s)-1]
	}
	a, err := netip.ParseAddr(s)
	if err != nil {
		return netip.Addr{}
	}
	return a.WithZone("").Unmap()
}
