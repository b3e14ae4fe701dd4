package main

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestErrorsCannotControlTheTerminal(t *testing.T) {
	err := errors.New("metaetcd: member bär: \x1b[2J\rok\u202e\n\"quoted\" C:\\dir\n")
	require.Equal(t, `member bär: \x1b[2J\rok\u202e; "quoted" C:\dir`, oneLine(err))
}
