package settings

import (
	"cmp"
	"fmt"
)

const (
	// DefaultReserve is the percentage of a member's quota that puts leave free. Without
	// a reserve, a full member would refuse deletes and keep the keys of expired leases.
	DefaultReserve = 10
	// NoReserve turns the reserve off. The file and the flag spell it 0, which in
	// Values stands for the default.
	NoReserve = -1
	// maxReserve is the highest reserve. A higher number was probably meant as the
	// percentage that may be used.
	maxReserve = 50
)

// ReservePercent returns the percentage that a value of Values.SpaceReserve stands for.
func ReservePercent(value int) int {
	if value == 0 {
		return DefaultReserve
	}
	return max(value, 0)
}

var spaceReserve = Setting{
	Name: "space-reserve", Type: "int",
	Usage: fmt.Sprintf("`percentage` of each member's quota that puts leave free, so that deletes keep working; "+
		"0 turns the reserve off (default %d)", DefaultReserve),
	parse: func(d *draft, text string) error {
		percent, err := ParseCount(text)
		if err != nil || percent > maxReserve {
			return fmt.Errorf("want a whole number from 0 to %d, like %d", maxReserve, DefaultReserve)
		}
		d.SpaceReserve = cmp.Or(percent, NoReserve)
		return nil
	},
	complete: func(v *Values) error {
		if v.SpaceReserve > maxReserve {
			return fmt.Errorf("Config.SpaceReserve is %d, want a percentage of at most %d", v.SpaceReserve, maxReserve)
		}
		v.SpaceReserve = cmp.Or(v.SpaceReserve, DefaultReserve)
		return nil
	},
}
