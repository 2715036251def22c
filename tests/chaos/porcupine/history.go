package main

import (
	"bufio"
	"fmt"
	"io"
	"math"
	"regexp"
	"strconv"
	"strings"

	"github.com/anishathalye/porcupine"
)

// A line is the key, and then an operation as lab/checker/src/history.rs displays it.
var (
	linePattern = regexp.MustCompile(`^(.+) \S+ \[(\d+)\.\.(\d+|\?)\] (.+) -> ([^(]+?)(?: \(.*)?$`)
	// The groups are the conditions `absent` and `version`, and the value.
	writePattern = regexp.MustCompile(`^(?:cas if (?:(Absent)|VersionIs\(Index\((\d+)\)\)) )?(?:put (\w+)|delete)$`)
	// The groups are the value or the word `written`, and the version.
	resultPattern = regexp.MustCompile(`^(\w+) at \D?(\d+)$`)
)

// parse returns the operations of each key: the writes that may have been applied or compared, and the successful reads
// at the level linearizable or the given one. An unknown format is an error, so that no operation goes unchecked.
func parse(history io.Reader, level string) (map[string][]porcupine.Operation, error) {
	keys := map[string][]porcupine.Operation{}
	lines := bufio.NewScanner(history)
	for lines.Scan() {
		fields := linePattern.FindStringSubmatch(lines.Text())
		if fields == nil {
			return nil, fmt.Errorf("cannot parse the line %q", lines.Text())
		}
		key, call, result := fields[1], fields[4], fields[5]

		asked, isRead := strings.CutPrefix(call, "get at ")
		if result == "failed" || (isRead && (result == "unknown" || (asked != "linearizable" && asked != level))) {
			continue
		}
		op, ok := parseWrite(call, result)
		if isRead {
			op, ok = parseRead(result)
		}
		if !ok {
			return nil, fmt.Errorf("the model lacks the operation of the line %q", lines.Text())
		}

		returned := int64(math.MaxInt64)
		if op.outcome != unknown && fields[3] != "?" {
			returned = int64(number(fields[3]))
		}
		keys[key] = append(keys[key], porcupine.Operation{Input: op, Call: int64(number(fields[2])), Return: returned})
	}

	if lines.Err() == nil && len(keys) == 0 {
		return nil, fmt.Errorf("the history has no operation to check")
	}
	return keys, lines.Err()
}

func parseRead(result string) (operation, bool) {
	if found := resultPattern.FindStringSubmatch(result); found != nil {
		return operation{outcome: read, value: found[1], version: number(found[2])}, true
	}
	return operation{outcome: read}, result == "absent"
}

func parseWrite(call, result string) (operation, bool) {
	fields := writePattern.FindStringSubmatch(call)
	if fields == nil {
		return operation{}, false
	}
	op := operation{outcome: written, ifAbsent: fields[1] != "", ifVersion: number(fields[2]), value: fields[3]}

	switch result {
	case "written":
	case "unknown":
		op.outcome = unknown
	case "mismatch", "mismatch, found absent":
		op.outcome, op.foundAbsent = mismatch, result != "mismatch"
	default:
		found := resultPattern.FindStringSubmatch(result)
		if found == nil || found[1] != "written" {
			return operation{}, false
		}
		op.version = number(found[2])
	}
	return op, true
}

// number parses digits that a pattern has matched. It returns 0 for a group that did not match.
func number(digits string) uint64 {
	parsed, _ := strconv.ParseUint(digits, 10, 63)
	return parsed
}
