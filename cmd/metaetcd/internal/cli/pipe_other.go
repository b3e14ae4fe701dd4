//go:build !linux

package cli

import "errors"

// fionread is FIONREAD of macOS and the BSDs, which package unix lacks.
const fionread = 0x4004667f

func tee(int, []byte) (int, error) { return 0, errors.ErrUnsupported }
