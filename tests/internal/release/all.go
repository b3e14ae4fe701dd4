package release

import (
	"fmt"
	"slices"
)

// All lists the releases, oldest first.
var All = []Commit{V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10, V0_11}

// Name returns the version of a release, such as "0.7".
func (c Commit) Name() string { return fmt.Sprintf("0.%d", slices.Index(All, c)+1) }

// AtLeast reports whether c is the release first, or a later one.
func (c Commit) AtLeast(first Commit) bool { return slices.Index(All, c) >= slices.Index(All, first) }
