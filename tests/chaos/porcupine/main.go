// Command porcupine checks with Porcupine that a history of the chaos tests is linearizable.
//
// It reads the history from standard input, in the format of the files history-*.txt of a failed run. It prints a line
// for each key that is not linearizable or undecided, and then the number of operations. The exit code is 0 if all keys
// are linearizable, 2 if the input is no history, and otherwise 1.
package main

import (
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

func main() {
	level := flag.String("level", "linearizable", "also treat the reads of this level as linearizable, such as eventual")
	timeout := flag.Duration("timeout", time.Minute, "time limit for each key")
	flag.Parse()

	keys, err := parse(os.Stdin, *level)
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(2)
	}
	if !check(os.Stdout, keys, *timeout) {
		os.Exit(1)
	}
}

// check prints the verdict, and reports whether all keys are linearizable.
func check(out io.Writer, keys map[string][]porcupine.Operation, timeout time.Duration) bool {
	holds, operations := true, 0
	for _, key := range slices.Sorted(maps.Keys(keys)) {
		result := porcupine.CheckOperationsTimeout(model, keys[key], timeout)
		switch result {
		case porcupine.Illegal:
			fmt.Fprintf(out, "violation: no order of the %d operations on %s explains them\n", len(keys[key]), key)
		case porcupine.Unknown:
			fmt.Fprintf(out, "undecided: no verdict on %s within %v\n", key, timeout)
		}
		holds = holds && result == porcupine.Ok
		operations += len(keys[key])
	}
	fmt.Fprintf(out, "checked operations: %d\n", operations)
	return holds
}
