package cli

import (
	"errors"
	"math"
	"strconv"
	"strings"
)

// A byteSize is a number of bytes that implements pflag.Value. It is written as a whole number,
// optionally with a binary unit, such as 64MiB.
type byteSize int64

// byteUnits are the units of a byteSize. Each is 1024 times the previous one.
var byteUnits = []string{"", "KiB", "MiB", "GiB", "TiB"}

func (s *byteSize) Set(text string) error {
	for i, unit := range byteUnits {
		digits, ok := strings.CutSuffix(text, unit)
		n, err := strconv.ParseInt(digits, 10, 64)
		if ok && err == nil && n >= 0 && n <= maxByteSize>>(10*i) {
			*s = byteSize(n << (10 * i))
			return nil
		}
	}
	return errors.New("want a whole number of bytes, or of KiB, MiB, GiB or TiB, such as 64MiB")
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
