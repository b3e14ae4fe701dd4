package settings

import "fmt"

// maxReserve is the highest space reserve. A higher number was probably meant as the
// percentage that may be used.
const maxReserve = 50

var spaceReserve = Setting{
	Name: "space-reserve", Type: "int",
	Usage: "`percentage` of each member's quota that puts leave free, so that deletes keep working (default 0: no reserve)",
	parse: func(d *draft, text string) error {
		percent, err := ParseCount(text)
		if err != nil || percent > maxReserve {
			return fmt.Errorf("want a whole number from 0 to %d, like 10", maxReserve)
		}
		d.SpaceReserve = percent
		return nil
	},
	complete: func(v *Values) error {
		if v.SpaceReserve < 0 || v.SpaceReserve > maxReserve {
			return fmt.Errorf("Config.SpaceReserve is %d, want a percentage from 0 to %d", v.SpaceReserve, maxReserve)
		}
		return nil
	},
}
