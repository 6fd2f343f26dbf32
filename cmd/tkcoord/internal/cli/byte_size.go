package cli

import (
	"errors"
	"math"
	"math/big"
	"regexp"
	"slices"
	"strconv"
)

// A byteSize is a number of bytes that implements pflag.Value. It is written as a whole number of
// bytes, or as a decimal number with a binary unit, such as 64MiB, 1.5 GiB or 2Gi.
type byteSize int64

// byteUnits are the units of a byteSize. Each is 1024 times the previous one.
var byteUnits = []string{"", "KiB", "MiB", "GiB", "TiB"}

// byteSizePattern captures the number of a byteSize, its fraction, and its unit without the B.
var byteSizePattern = regexp.MustCompile(`^(\d+(\.\d+)?) ?([KMGT]i)?B?$`)

var errByteSize = errors.New("want a whole number of bytes, or a number of KiB, MiB, GiB or TiB, such as 64MiB or 1.5Gi")

// Set rounds down to whole bytes.
func (s *byteSize) Set(text string) error {
	match := byteSizePattern.FindStringSubmatch(text)
	if match == nil || match[2] != "" && match[3] == "" {
		return errByteSize
	}
	size, ok := new(big.Rat).SetString(match[1])
	if !ok {
		return errByteSize
	}
	unit := max(0, slices.Index(byteUnits, match[3]+"B"))
	n := new(big.Int).Lsh(size.Num(), uint(10*unit))
	n.Quo(n, size.Denom())
	if !n.IsInt64() || n.Int64() > maxByteSize {
		return errByteSize
	}
	*s = byteSize(n.Int64())
	return nil
}

// maxByteSize is small enough that sums and small multiples of sizes do not overflow.
const maxByteSize = math.MaxInt64 >> 8

// String uses the largest unit that represents s exactly.
func (s byteSize) String() string {
	unit := 0
	for s != 0 && s%1024 == 0 && unit < len(byteUnits)-1 {
		s /= 1024
		unit++
	}
	return strconv.FormatInt(int64(s), 10) + byteUnits[unit]
}

func (byteSize) Type() string { return "size" }
