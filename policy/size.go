package policy

import (
	"bytes"
	"errors"
	"fmt"
	"iter"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
)

// These constants bound the plans and patterns of one policy.
const (
	MaxPlanNameLen = 64      // bytes
	MaxSizesBytes  = 4 << 20 // the names in a Sizes value, and the results of Size.String
)

// A Size replaces the size of a policy's limit for some of its keys. It never changes the strategy or
// the period. A field that is zero keeps the policy's value, so the zero Size changes nothing.
type Size struct {
	// Limit is in [0, escrow.MaxCredits].
	Limit int64
	// ZeroLimit is true if the key's limit is 0, so that it is admitted only what is topped up. It excludes the
	// other fields.
	ZeroLimit bool
	// Burst is in [0, escrow.MaxCredits], and applies to strategies that have a burst.
	Burst int64
	// Weight is in [0, fair.MaxWeight], and applies to the tenants of a FairShare.
	Weight fair.Weight
	// Unlimited is true if the key is never denied for its usage. It excludes the other fields.
	Unlimited bool
}

// Validate returns an error if a field is out of range, whatever the policy is.
func (s Size) Validate() error {
	switch {
	case s.Limit < 0 || s.Limit > int64(escrow.MaxCredits):
		return fmt.Errorf("limit %d is outside [1, %d]", s.Limit, escrow.MaxCredits)
	case s.Burst < 0 || s.Burst > int64(escrow.MaxCredits):
		return fmt.Errorf("burst %d is outside [1, %d]", s.Burst, escrow.MaxCredits)
	case s.Weight > fair.MaxWeight:
		return fmt.Errorf("the weight is outside [0.001, %d]", fair.MaxWeight/fair.One)
	case s.Unlimited && s != Size{Unlimited: true}:
		return errors.New("unlimited excludes a limit, a burst and a weight")
	case s.ZeroLimit && s != Size{ZeroLimit: true}:
		return errors.New("a limit of 0 excludes a burst and a weight")
	}
	return nil
}

// String formats the fields that are set, for example "limit 15, burst 30".
func (s Size) String() string {
	var fields []string
	if s.Unlimited {
		fields = append(fields, "unlimited")
	}
	if s.Limit != 0 || s.ZeroLimit {
		fields = append(fields, fmt.Sprintf("limit %d", s.Limit))
	}
	if s.Burst != 0 {
		fields = append(fields, fmt.Sprintf("burst %d", s.Burst))
	}
	if s.Weight != 0 {
		fields = append(fields, "weight "+formatNumber(float64(s.Weight)/float64(fair.One)))
	}
	return strings.Join(fields, ", ")
}

// CreditsOr returns the number of credits in each window under s. That is limit, the policy's own, if s
// sets none, and escrow.MaxCredits if s is unlimited.
func (s Size) CreditsOr(limit escrow.Credits) escrow.Credits {
	switch {
	case s.Unlimited:
		return escrow.MaxCredits
	case s.Limit > 0 || s.ZeroLimit:
		return escrow.Credits(s.Limit)
	}
	return limit
}

// CountsKeys reports whether the policy keeps a separate count for each key, so that plans, patterns and
// key records apply to it.
func (p *Policy) CountsKeys() bool { return p.Strategy != "" || p.Concurrency.PerKey }

// CheckSize returns an error if s is out of range, or sets something that the policy does not have.
func (p *Policy) CheckSize(s Size) error {
	switch err := s.Validate(); {
	case err != nil:
		return err
	case s.Weight != 0 && p.Kind != FairShare:
		return errors.New("only the tenants of a fair share have a weight")
	case p.Kind == FairShare && s != Size{Weight: s.Weight}:
		return errors.New("the tenants of a fair share have one limit together: give a tenant a weight instead")
	case s.Burst != 0 && !p.Rate.HasBurst():
		return errors.New("only the strategies gcra and tokenBucket have a burst")
	case p.Kind == Concurrency && p.Strategy == "" && (s.ZeroLimit || s.Limit > concurrency.MaxMaxLimit):
		return fmt.Errorf("limit %d is outside [1, %d], the range of a concurrency limit", s.Limit, concurrency.MaxMaxLimit)
	case p.Rate.Name == "" || checkRate(p.Rate) != nil:
		return nil
	}
	if err := checkRate(p.Rate.Resized(s.Limit, s.Burst)); err != nil {
		return fmt.Errorf("%s would have parameters that are out of range: %w", p.Rate.Name, err)
	}
	return nil
}

// Requested is the size that a request asks for. It replaces the size of a pattern or of the policy,
// but not that of a key record. Plan excludes the other fields.
type Requested struct {
	// Plan is the name of one of the policy's plans.
	Plan string
	// Limit is the limit in an Envoy descriptor, in [0, escrow.MaxCredits]. It can exceed the policy's
	// limit, so it must not come from any other client.
	Limit int64
	// IsMatched is true if a node has matched the whole key against the policy's patterns, because its shortened form or its
	// IPv6 prefix is not enough. Pattern is then the pattern that has won, or "" if none matches.
	IsMatched bool
	Pattern   string
}

// Sizes maps the names of plans, or patterns, to their sizes.
type Sizes map[string]Size

// Set adds or replaces a size. It creates the map if that is nil.
func (s *Sizes) Set(name string, size Size) {
	if *s == nil {
		*s = Sizes{}
	}
	(*s)[name] = size
}

// All yields each name with its size, sorted by name.
func (s Sizes) All() iter.Seq2[string, Size] {
	return func(yield func(string, Size) bool) {
		for _, name := range slices.Sorted(maps.Keys(s)) {
			if !yield(name, s[name]) {
				return
			}
		}
	}
}

// Has reports whether s has a size with the given name.
func (s Sizes) Has(name string) bool {
	_, ok := s[name]
	return ok
}

// A NamedSize is a plan or a pattern.
type NamedSize struct {
	Name string
	Size
}

// A SizeTable looks up the plans or the patterns of a policy. It is immutable. A nil SizeTable is empty.
type SizeTable struct {
	exact map[string]*NamedSize // by escrow.KeyOf of the plan's name or the pattern's key
	// wildcards holds the patterns with a wildcard, by the text before their first * and then by the text after
	// their last one. So the cost of a lookup depends on the length of the key, and hardly on the number
	// of patterns.
	wildcards affixIndex[affixIndex[[]wildcard]]
	// networks holds the patterns that are IP networks, and prefixLengths their distinct lengths in bits, in
	// ascending order.
	networks      map[netip.Prefix]*NamedSize
	prefixLengths []int
	// byName holds all entries.
	byName map[string]*NamedSize
	// needsWholeKeys is true if some pattern cannot be matched against a shortened key; see NeedsWholeKey.
	needsWholeKeys bool
}

// A wildcard is a pattern with at least one * that is not escaped.
type wildcard struct {
	NamedSize
	inner         [][]byte // the texts between the stars
	literal       int      // the number of bytes in the texts around the stars
	needsWholeKey bool     // true if the pattern looks at a part of a long key which its shortened form lacks
}

// An affixIndex maps the prefixes or the suffixes of keys to values.
type affixIndex[V any] struct {
	values  map[string]*V
	lengths []int // the distinct lengths of the affixes
}

// add returns the value of affix, which it creates if necessary.
func (x *affixIndex[V]) add(affix string) *V {
	if x.values == nil {
		x.values = map[string]*V{}
	}
	if x.values[affix] == nil {
		x.values[affix] = new(V)
	}
	if !slices.Contains(x.lengths, len(affix)) {
		x.lengths = append(x.lengths, len(affix))
	}
	return x.values[affix]
}

// Table builds the SizeTable for s, which must be valid.
func (s Sizes) Table() *SizeTable {
	if len(s) == 0 {
		return nil
	}
	t := &SizeTable{exact: map[string]*NamedSize{}, networks: map[netip.Prefix]*NamedSize{}, byName: map[string]*NamedSize{}}
	for name, size := range s.All() {
		t.byName[name] = &NamedSize{name, size}
		if network, ok := parseAddressKey(name); ok { // A single address has several spellings too.
			network = network.Masked()
			t.networks[network], t.prefixLengths = t.byName[name], append(t.prefixLengths, network.Bits())
		}
		pieces := splitPattern(name)
		last := len(pieces) - 1
		if last == 0 {
			t.exact[escrow.KeyOf(string(pieces[0]))] = t.byName[name]
			continue
		}
		needsWholeKey := len(slices.Concat(pieces[1:last]...)) > 0 ||
			len(pieces[0]) > escrow.KeyPrefixLen || len(pieces[last]) > escrow.KeySuffixLen
		t.needsWholeKeys = t.needsWholeKeys || needsWholeKey
		list := t.wildcards.add(string(pieces[0])).add(string(pieces[last]))
		*list = append(*list, wildcard{NamedSize{name, size}, pieces[1:last], len(slices.Concat(pieces...)), needsWholeKey})
	}
	slices.Sort(t.prefixLengths)
	t.prefixLengths = slices.Compact(t.prefixLengths)
	return t
}

// NeedsWholeKey reports whether only MatchWhole can tell the pattern of key, which is a result of escrow.KeyOf. That is so if the
// key is shortened, and a pattern has a text between two *, as "*:eu:*" does, or a longer prefix or suffix than
// escrow.KeyOf keeps.
func (t *SizeTable) NeedsWholeKey(key []byte) bool {
	return escrow.IsShortened(key) && t != nil && t.needsWholeKeys && t.exact[string(key)] == nil
}

// Select returns the pattern of a request for key, which is a result of escrow.KeyOf, or nil. The caller must not modify it.
func (t *SizeTable) Select(key []byte, requested Requested) *NamedSize {
	if t == nil || !requested.IsMatched {
		return t.Match(key)
	}
	// NB: A region can claim any result, so the result counts only for a key that may stand for a longer one.
	mayStandForLongerKey := t.NeedsWholeKey(key) || isIPv6Address(key)
	if !mayStandForLongerKey {
		return t.Match(key)
	}
	if named := t.byName[requested.Pattern]; named != nil || requested.Pattern == "" {
		return named
	}
	return t.Match(key) // The pattern has been removed since the key was matched.
}

func isIPv6Address(key []byte) bool {
	addr, err := netip.ParseAddr(string(key))
	return err == nil && addr.Is6()
}

// Named returns the plan with the given name, or nil. The caller must not modify it.
func (t *SizeTable) Named(name string) *NamedSize {
	if t == nil {
		return nil
	}
	return t.exact[name]
}

// MatchWhole returns the pattern without a wildcard that equals key, or else the smallest network that contains the IP
// address key, or else the longest pattern with a wildcard that matches key, or else nil. A * matches any text, and
// does not count towards the length. Of patterns that are equally long, the last in byte order wins. key is not
// shortened. The caller must not modify the result.
func (t *SizeTable) MatchWhole(key string) *NamedSize {
	if t == nil {
		return nil
	}
	if s := t.exact[escrow.KeyOf(key)]; s != nil {
		return s
	}
	return t.matchInexactly([]byte(key), false)
}

// Match is like MatchWhole for a result of escrow.KeyOf. If NeedsWholeKey is true for key, Match ignores the patterns
// that are the reason.
func (t *SizeTable) Match(key []byte) *NamedSize {
	if t == nil {
		return nil
	}
	if s := t.exact[string(key)]; s != nil {
		return s
	}
	return t.matchInexactly(key, escrow.IsShortened(key))
}

// matchInexactly returns the network or the pattern with a wildcard that wins for key, or nil.
func (t *SizeTable) matchInexactly(key []byte, isShortened bool) *NamedSize {
	if s := t.matchNetwork(key); s != nil {
		return s
	}
	var best *wildcard
	for _, n := range t.wildcards.lengths {
		if n > len(key) {
			continue
		}
		if suffixes := t.wildcards.values[string(key[:n])]; suffixes != nil {
			best = longestMatch(suffixes, key[n:], isShortened, best)
		}
	}
	if best == nil {
		return nil
	}
	return &best.NamedSize
}

// matchNetwork returns the smallest network that contains key, which is an IP address or a network, or nil.
func (t *SizeTable) matchNetwork(key []byte) *NamedSize {
	if len(t.networks) == 0 || escrow.IsShortened(key) {
		return nil
	}
	subject, ok := parseAddressKey(string(key))
	if !ok {
		return nil
	}
	for _, bits := range slices.Backward(t.prefixLengths) {
		if bits > subject.Bits() {
			continue
		}
		if s := t.networks[netip.PrefixFrom(subject.Addr(), bits).Masked()]; s != nil {
			return s
		}
	}
	return nil
}

// longestMatch returns the winner among best, which may be nil, and those patterns in suffixes that match
// rest, which is a key without their common prefix.
func longestMatch(suffixes *affixIndex[[]wildcard], rest []byte, isShortened bool, best *wildcard) *wildcard {
	for _, n := range suffixes.lengths {
		end := len(rest) - n
		if end < 0 {
			continue
		}
		list := suffixes.values[string(rest[end:])]
		for i := 0; list != nil && i < len(*list); i++ {
			w := &(*list)[i]
			wins := best == nil || w.literal > best.literal || w.literal == best.literal && w.Name > best.Name
			if wins && !(w.needsWholeKey && isShortened) && containsInOrder(rest[:end], w.inner) {
				best = w
			}
		}
	}
	return best
}

// containsInOrder reports whether text contains all pieces, one after the other.
func containsInOrder(text []byte, pieces [][]byte) bool {
	found := true
	for i := 0; found && i < len(pieces); i++ {
		_, text, found = bytes.Cut(text, pieces[i])
	}
	return found
}
