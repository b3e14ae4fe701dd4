package cli

import (
	"errors"
	"io"
	"regexp"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// Execute runs a command line as root.Execute does, but rejects every word that
// no command takes. Cobra alone prints the help and succeeds if a word below
// the first level is unknown, so that a misspelled backup looks like a backup.
// The caller sets root's output first.
func Execute(root *cobra.Command, args []string) error {
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	flagError := root.FlagErrorFunc()
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error { return suggestFlag(cmd, flagError(cmd, err)) })
	checkArgs(root)
	args = withTwoDashes(root, args)
	if err := checkPath(root, args); err != nil {
		return err
	}
	root.SetArgs(append([]string{}, args...)) // cobra replaces nil with os.Args
	return root.Execute()
}

// isGroup reports whether cmd does nothing but hold subcommands.
func isGroup(cmd *cobra.Command) bool { return cmd.HasSubCommands() && !cmd.Runnable() }

// checkPath fails unless args lead to a command that can run, or ask for help.
func checkPath(root *cobra.Command, args []string) error {
	if len(args) > 0 && strings.HasPrefix(args[0], cobra.ShellCompRequestCmd) {
		return nil // a shell completes an unfinished line
	}
	cmd, rest, _ := root.Find(args) // its only error is reported below
	words, help := positional(rest)
	if cmd.Name() == "help" {
		cmd, words, _ = root.Find(words)
		help = true
	} else if !isGroup(cmd) {
		return nil
	}
	switch {
	case len(words) > 0:
		return unknownCommand(cmd, words[0])
	case cmd == root || help:
		return nil
	}
	return Usagef("%q needs a command: %s", cmd.CommandPath(), oneOf(subcommands(cmd)))
}

// positional returns the arguments that are neither flags nor their values, and
// reports whether --help is among the flags.
func positional(args []string) (words []string, help bool) {
	fs := pflag.NewFlagSet("", pflag.ContinueOnError)
	fs.SetOutput(io.Discard)
	fs.ParseErrorsAllowlist.UnknownFlags = true
	fs.BoolVarP(&help, "help", "h", false, "")
	_ = fs.Parse(args) // cobra reports malformed flags
	return fs.Args(), help
}

// checkArgs makes cmd and the commands below it reject arguments, unless they
// declare some, and show their usage if the number is wrong.
func checkArgs(cmd *cobra.Command) {
	for _, sub := range cmd.Commands() {
		checkArgs(sub)
	}
	if isGroup(cmd) || cmd.Name() == "help" {
		return
	}
	declared := cmd.Args
	if declared == nil {
		declared = cobra.NoArgs
	}
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		err := declared(cmd, args)
		switch {
		case err == nil:
			return nil
		case len(args) > 0 && err.Error() == cobra.NoArgs(cmd, args).Error():
			return unknownCommand(cmd, args[0])
		}
		return Usagef("%w; usage: %s", err, cmd.UseLine())
	}
}

func unknownCommand(cmd *cobra.Command, word string) error {
	advice := "; usage: " + cmd.UseLine()
	if near := suggestions(cmd, word); len(near) > 0 {
		advice = "; did you mean " + oneOf(near) + "?"
	} else if all := subcommands(cmd); len(all) > 0 {
		advice = "; want " + oneOf(all)
	}
	return Usagef("unknown command %s for %q%s", quoteWord(cmd, word), cmd.CommandPath(), advice)
}

var plainWord = regexp.MustCompile(`^[\pL\pN_./-]*$`)

// quoteWord quotes a stray argument for a message, unless it may be a password:
// part of a URL, or the second half of "--user NAME PASSWORD".
func quoteWord(cmd *cobra.Command, word string) string {
	if !plainWord.MatchString(word) || cmd.Flags().Changed("user") || cmd.Flags().Changed("from-user") {
		return "(not shown, as it may contain a password)"
	}
	return strconv.Quote(word)
}

// suggestFlag adds the flags with similar names to the error for an unknown
// flag.
func suggestFlag(cmd *cobra.Command, err error) error {
	unknown, ok := errors.AsType[*pflag.NotExistError](err)
	if !ok || unknown.GetSpecifiedShortnames() != "" {
		return err
	}
	names := &cobra.Command{} // cobra compares only the names of commands
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		names.AddCommand(&cobra.Command{Use: "--" + f.Name, Hidden: f.Hidden, Run: func(*cobra.Command, []string) {}})
	})
	if near := suggestions(names, "--"+unknown.GetSpecifiedName()); len(near) > 0 {
		return Usagef("%w; did you mean %s?", err, oneOf(near))
	}
	return err
}

// suggestions returns the subcommands that begin with word, or differ from it
// in at most two letters.
func suggestions(cmd *cobra.Command, word string) []string {
	if word == "" {
		return nil
	}
	cmd.SuggestionsMinimumDistance = 2
	return cmd.SuggestionsFor(word)
}

func subcommands(cmd *cobra.Command) (names []string) {
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			names = append(names, sub.Name())
		}
	}
	return names
}

// oneOf lists alternatives, as in "a, b or c".
func oneOf(names []string) string {
	last := len(names) - 1
	if last < 1 {
		return strings.Join(names, "")
	}
	return strings.Join(names[:last], ", ") + " or " + names[last]
}
