package main

import "github.com/anishathalye/porcupine"

// register is the state of one key. Each write has a greater version than the previous one.
type register struct {
	// value is empty if the key has no value.
	value string
	// version is 0 if the key has no value, or if no response has shown the version yet.
	version    uint64
	maxVersion uint64
}

type outcome int

const (
	read outcome = iota
	written
	// mismatch is a write whose condition did not hold.
	mismatch
	// unknown is a write without a response. Its operation never returns, so it can take effect after all others.
	unknown
)

// operation is a request with its response.
type operation struct {
	outcome outcome
	// value and version are those that were read or written. A delete has no value, and 0 is no version.
	value   string
	version uint64

	// A write has at most one condition.
	ifAbsent  bool
	ifVersion uint64
	// foundAbsent is set if the response to a mismatch says that the key had no value.
	foundAbsent bool
}

var model = porcupine.Model{
	Init: func() any { return register{} },
	Step: func(state, input, _ any) (bool, any) { return state.(register).step(input.(operation)) },
}

// step reports whether the operation is possible in this state, and returns the next state.
func (r register) step(op operation) (bool, register) {
	if op.outcome == read {
		isPossible, next := r.withVersion(op.version)
		return r.value == op.value && (op.value == "" || isPossible), next
	}
	if op.outcome == mismatch {
		holds := (op.ifAbsent && r.value == "") || (op.ifVersion != 0 && r.version == op.ifVersion)
		return !holds && op.foundAbsent == (r.value == ""), r
	}

	mayHold, before := !op.ifAbsent || r.value == "", r
	if op.ifVersion != 0 {
		mayHold, before = r.withVersion(op.ifVersion)
	}
	if !mayHold {
		return op.outcome == unknown, r
	}

	next := register{value: op.value, maxVersion: max(before.maxVersion, op.version)}
	if op.value != "" {
		next.version = op.version
	}
	return op.version == 0 || op.version > before.maxVersion, next
}

// withVersion reports whether the key can have a value with this version, and returns the state in which it has.
func (r register) withVersion(version uint64) (bool, register) {
	if r.value == "" || r.version != 0 {
		return r.value != "" && r.version == version, r
	}
	return version > r.maxVersion, register{r.value, version, version}
}
