package cli_test

import (
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"unsafe"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// openTerminal returns the two ends of a pseudoterminal.
func openTerminal(t *testing.T) (screen, terminal *os.File) {
	t.Helper()
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		tier.NotApplicable(t, "this system has no pseudoterminals: "+err.Error())
	}
	t.Cleanup(func() { _ = screen.Close() })
	var locked, number uint32
	for request, arg := range map[uintptr]*uint32{syscall.TIOCSPTLCK: &locked, syscall.TIOCGPTN: &number} {
		_, _, errno := syscall.Syscall(syscall.SYS_IOCTL, screen.Fd(), request, uintptr(unsafe.Pointer(arg)))
		require.Zero(t, errno)
	}
	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|syscall.O_NOCTTY, 0)
	require.NoError(t, err)
	t.Cleanup(func() { _ = terminal.Close() })
	return screen, terminal
}

// onTerminal returns what f writes to a pseudoterminal.
func onTerminal(t *testing.T, f func(w io.Writer)) string {
	t.Helper()
	screen, terminal := openTerminal(t)
	f(terminal)
	require.NoError(t, terminal.Close())
	text, _ := io.ReadAll(screen) // ends with EIO, as the terminal is closed
	return strings.ReplaceAll(string(text), "\r\n", "\n")
}

func inFile(t *testing.T, f func(w io.Writer)) string {
	t.Helper()
	file, err := os.Create(t.TempDir() + "/out")
	require.NoError(t, err)
	f(file)
	require.NoError(t, file.Close())
	text, err := os.ReadFile(file.Name())
	require.NoError(t, err)
	return string(text)
}

func TestOnlyTerminalsGetTablesByDefault(t *testing.T) {
	printWith := func(args ...string) func(io.Writer) {
		fs := pflag.NewFlagSet("", pflag.ContinueOnError)
		output := cli.AddOutputFlag(fs)
		require.NoError(t, fs.Parse(args))
		return func(w io.Writer) {
			require.NoError(t, output.Print(w, 7, cli.Table{Header: []string{"NUMBER", "NAME"}, Rows: [][]string{{"1", "ash"}, {"2", "a\tb"}}}))
		}
	}
	const simple, table = "1, ash\n2, \"a\\tb\"\n", "NUMBER  NAME\n1       ash\n2       \"a\\tb\"\n"
	require.Equal(t, table, onTerminal(t, printWith()))
	require.Equal(t, simple, onTerminal(t, printWith("-w=simple")))
	require.Equal(t, "7\n", onTerminal(t, printWith("-w=json")))
	require.Equal(t, simple, inFile(t, printWith()))
	require.Equal(t, table, inFile(t, printWith("-w=table")))
}

func TestProgressEndsWithItsCount(t *testing.T) {
	for _, c := range []struct {
		total, done    int64
		terminal, file string
	}{
		{0, 0, `keys: 0 in `, "keys: 0\n"},
		{0, 7, `keys: 7 in `, "keys: 7\n"},
		{7, 7, `keys: 7 / 7 .* 100.00% in `, "keys: 7 of 7\n"},
		{7, 9, `keys: 9 / 9 .* 100.00% in `, "keys: 9 of 7\n"},
	} {
		report := func(w io.Writer) {
			p := cli.NewProgress(w, "keys", c.total)
			p.Add(c.done)
			p.Done()
		}
		shown := onTerminal(t, report)
		require.Regexp(t, c.terminal, shown)
		require.NotContains(t, shown, "?")
		require.Equal(t, c.file, inFile(t, report))
	}
}

func TestStepsHaveABarEachOnATerminal(t *testing.T) {
	shown := onTerminal(t, func(w io.Writer) {
		cli.NewStep(w, "copying", "keys", 1, 4).Done()
		purging := cli.NewStep(w, "purging", "keys", 0, 4)
		purging.Set(4)
		purging.Done()
	})
	require.Regexp(t, `\rcopying: 1 of 4 keys \[.*\] 25.00% *\n.*\rpurging: 4 of 4 keys \[.*\] 100.00% *\n$`, shown)
}
