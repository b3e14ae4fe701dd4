package cli

import (
	"errors"
	"math"
	"strings"

	"github.com/dustin/go-humanize"
)

// Rate is the value of a flag for bytes per second, such as 500k, 10MB or
// 1.5MiB/s. It implements pflag.Value.
type Rate int64

// Type implements pflag.Value.
func (*Rate) Type() string { return "size" }

// String implements pflag.Value.
func (r *Rate) String() string {
	if *r == 0 {
		return "0"
	}
	return humanize.Bytes(uint64(*r))
}

// minRate catches a forgotten unit. At 10 bytes a second, no move would end.
const minRate = 1000

// Set implements pflag.Value.
func (r *Rate) Set(text string) error {
	text = strings.TrimSuffix(strings.TrimSpace(text), "/s")
	n, err := humanize.ParseBytes(text)
	switch {
	// ParseBytes drops commas, so it would take 1,5MB for 15 MB.
	case err != nil || n > math.MaxInt64 || strings.Contains(text, ","):
		return errors.New("want bytes per second, like 500kB, 20MB or 1.5MiB")
	case n < minRate && strings.ContainsAny(text, "123456789"):
		return errors.New("want at least 1kB, or 0 for no limit; without a unit, the number is bytes")
	}
	*r = Rate(n)
	return nil
}
