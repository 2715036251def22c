package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

func verdict(t *testing.T, history, level string) string {
	t.Helper()
	keys, err := parse(strings.NewReader(history), level)
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	if check(&out, keys, time.Minute) {
		return "linearizable"
	}
	kind, _, _ := strings.Cut(out.String(), ":")
	return kind
}

// The file has the operations on some keys of a `sync` keyspace, from `cargo xtask chaos --scenario kill-primary`.
func TestARealHistoryIsLinearizableOnlyWithoutItsEventualReads(t *testing.T) {
	history, err := os.ReadFile("testdata/kill-primary.txt")
	if err != nil {
		t.Fatal(err)
	}
	for level, want := range map[string]string{"linearizable": "linearizable", "eventual": "violation"} {
		if got := verdict(t, string(history), level); got != want {
			t.Errorf("with the reads at the level %s: got %s, want %s", level, got, want)
		}
	}
}

func TestTheModelChecksValuesVersionsAndConditions(t *testing.T) {
	const get, cas = "get at linearizable -> ", "cas if VersionIs(Index(5)) put b -> "
	for _, test := range []struct {
		want string
		// The operations follow a put of the value `a` at the version 5, one after the other.
		operations []string
	}{
		{"linearizable", []string{get + "a at 5", cas + "written at 6", cas + "mismatch", "delete -> written at 7"}},
		{"linearizable", []string{"put b -> unknown", get + "a at 5", get + "b at 8", "put c -> written at 9"}},
		{"linearizable", []string{"delete -> unknown", cas + "mismatch, found absent", cas + "unknown", get + "absent"}},
		{"violation", []string{get + "absent"}},
		{"violation", []string{get + "a at 4"}},
		{"violation", []string{"put b -> written at 5"}},
		{"violation", []string{"put b -> failed", get + "b at 6"}},
		{"violation", []string{"put b -> unknown", get + "b at 8", get + "a at 5"}},
		{"violation", []string{cas + "mismatch"}},
		{"violation", []string{cas + "written at 6", cas + "written at 7"}},
		{"violation", []string{"cas if Absent put b -> written at 6"}},
	} {
		history := "k c1 [0..1] put a -> written at 5"
		for index, operation := range test.operations {
			history += fmt.Sprintf("\nk c1 [%d..%d] %s", 2*index+2, 2*index+3, operation)
		}
		if got := verdict(t, history, "linearizable"); got != test.want {
			t.Errorf("got %s, want %s for\n%s", got, test.want, history)
		}
	}
}

func TestAnUnknownFormatIsAnError(t *testing.T) {
	for _, history := range []string{"", "k put a", "k c1 [0..1] cas if Exists put a -> written at 5"} {
		if _, err := parse(strings.NewReader(history), "linearizable"); err == nil {
			t.Errorf("no error for %q", history)
		}
	}
}
