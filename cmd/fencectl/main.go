package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"
)

const (
	exitOK         = 0
	exitProblem    = 1 // the command found a problem and reported it
	exitUsage      = 2
	exitIncomplete = 3 // any other failure, such as an unreachable cluster, denied access, a timeout or an interruption
)

// errProblemFound makes fencectl exit with exitProblem. The subcommand has already printed the
// problem, so this error is not printed.
var errProblemFound = errors.New("a problem was found")

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	status := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(status)
}

type command struct {
	name          string
	argument      string // name of the positional argument, or empty if there is none
	summary       string // one line for the list of subcommands
	description   string // text for "fencectl help NAME"
	required      []string
	optional      []string          // names of accepted options, besides the required and global ones
	jobOptions    []string          // names of the options that select a job, and then replace the required ones
	usages        map[string]string // help texts that replace the default ones, by option name
	severalInputs bool              // --input may name more than one topic
	readsHistory  bool              // it first reads a topic of any size, which does not count toward the default --timeout
	offline       bool              // it does not connect, so its session has no client
	run           func(ctx context.Context, s *session) error
}

func commands() []command {
	return []command{planCommand, doctorCommand, lagCommand, ownersCommand, watermarksCommand, transactionsCommand, keysCommand, getCommand, entriesCommand, historyCommand, verifyCommand, redriveCommand, repartitionCommand, copyStateCommand, resetTimeCommand, resolveCommand}
}

func findCommand(name string) (command, bool) {
	for _, c := range commands() {
		if c.name == name {
			return c, true
		}
	}
	return command{}, false
}

// run executes a command line, given without the program name, and returns the exit status.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	if len(args) == 0 {
		writeHelp(stderr)
		return exitUsage
	}
	switch args = commandFirst(args); args[0] {
	case "help", "-h", "-help", "--help":
		return help(args[1:], stdout, stderr)
	case "version", "-version", "--version":
		return version(stdout)
	case "completion":
		return completion(args[1:], stdout, stderr)
	case "complete":
		return complete(args[1:], stdout)
	}
	c, ok := findCommand(args[0])
	if !ok {
		fmt.Fprintf(stderr, "fencectl: unknown subcommand %q; run fencectl help for a list\n", args[0])
		return exitUsage
	}
	parsed, err := parse(c, args[1:])
	switch {
	case errors.Is(err, flag.ErrHelp):
		return help([]string{c.name}, stdout, stderr)
	case err != nil:
		for line := range strings.Lines(err.Error()) {
			fmt.Fprintf(stderr, "fencectl %s: %s\n", c.name, strings.TrimSuffix(line, "\n"))
		}
		fmt.Fprintf(stderr, "for usage, run fencectl help %s\n", c.name)
		return exitUsage
	}
	s := &session{settings: parsed, out: newOutput(stdout, parsed.json), stderr: stderr}
	ctx, cancel := s.limitTime(ctx, c)
	defer cancel()
	err = s.run(ctx, c)
	return s.exitStatus(ctx, err)
}
