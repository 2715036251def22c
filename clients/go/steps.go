package fulcrum

import (
	"slices"
	"strconv"
	"strings"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

type keyName struct{ keyspace, key string }

// keyState is what a transaction knows about one key.
type keyState struct {
	keyName
	observed *pb.Observed
	// steps has the buffered writes.
	steps []*pb.Write
}

func isIncrement(step *pb.Write) bool { return step.GetIncrement() != nil }

func (s *keyState) isDeleted() bool {
	return len(s.steps) > 0 && s.steps[len(s.steps)-1].GetDelete() != nil
}

func (s *keyState) dependsOnStored() bool { return len(s.steps) == 0 || isIncrement(s.steps[0]) }

func (s *keyState) hasBound() bool {
	return slices.ContainsFunc(s.steps, func(step *pb.Write) bool {
		return isIncrement(step) && (step.GetIncrement().AtLeast != nil || step.GetIncrement().AtMost != nil)
	})
}

func (s *keyState) onlyIncrements() bool {
	return !slices.ContainsFunc(s.steps, func(step *pb.Write) bool { return !isIncrement(step) })
}

// overlay returns a copy of the value that the transaction sees, or nil.
func (s *keyState) overlay(stored *pb.Value) (*pb.Value, error) {
	if len(s.steps) == 0 && stored != nil {
		return &pb.Value{Value: slices.Clone(stored.Value), Version: stored.Version, ExpiresAtMs: stored.ExpiresAtMs}, nil
	}
	put, err := s.applySteps(stored)
	if put == nil {
		return nil, err
	}
	return &pb.Value{Value: slices.Clone(put.Value)}, nil
}

// applySteps applies the writes of a key to its stored value, like a group does. Nil means that no value is left.
func (s *keyState) applySteps(stored *pb.Value) (current *pb.Write_Put, _ error) {
	if stored != nil {
		current = &pb.Write_Put{Value: stored.Value, KeepExpiry: true}
	}
	for index, step := range s.steps {
		if put := step.GetPut(); put.GetKeepExpiry() && index > 0 {
			current = withValue(current, put.Value)
			continue
		}

		increment := step.GetIncrement()
		if increment == nil {
			current = step.GetPut()
			continue
		}

		if current == nil {
			current = &pb.Write_Put{Value: []byte("0"), TtlMs: increment.TtlMs}
		}
		counter, err := strconv.ParseInt(string(current.Value), 10, 64)
		sum, fits := add(counter, increment.By)
		if err != nil || !fits || strings.HasPrefix(string(current.Value), "+") {
			return nil, s.notIncremented()
		}
		if (increment.AtLeast != nil && sum < *increment.AtLeast) || (increment.AtMost != nil && sum > *increment.AtMost) {
			return nil, conditionFailed(s.keyspace, s.key, stored.GetVersion())
		}
		current = withValue(current, strconv.AppendInt(nil, sum, 10))
	}
	return current, nil
}

// withValue returns a put of value with the expiry of an earlier put. After nil, the value never expires.
func withValue(earlier *pb.Write_Put, value []byte) *pb.Write_Put {
	return &pb.Write_Put{Value: value, TtlMs: earlier.GetTtlMs(), KeepExpiry: earlier.GetKeepExpiry()}
}

// combineSteps returns the one write that a commit can have for the key.
func (s *keyState) combineSteps() (*pb.Write, error) {
	if !s.onlyIncrements() {
		put, err := s.applySteps(s.observed.GetValue())
		if put == nil {
			return writeOptions{}.delete(s.key), err
		}
		return writeOptions{ttlMs: put.TtlMs, keepExpiry: put.KeepExpiry}.put(s.key, put.Value), nil
	}

	// Later increments shift each bound. The tightest one of each side then implies the others.
	var sum int64
	options := writeOptions{ttlMs: s.steps[0].GetIncrement().TtlMs}
	for _, step := range s.steps {
		increment := step.GetIncrement()
		for _, shifted := range []*int64{&sum, options.atLeast, options.atMost} {
			if shifted == nil {
				continue
			}
			var fits bool
			if *shifted, fits = add(*shifted, increment.By); !fits {
				return nil, s.notIncremented()
			}
		}
		if increment.AtLeast != nil && (options.atLeast == nil || *increment.AtLeast > *options.atLeast) {
			options.atLeast = new(*increment.AtLeast)
		}
		if increment.AtMost != nil && (options.atMost == nil || *increment.AtMost < *options.atMost) {
			options.atMost = new(*increment.AtMost)
		}
	}
	return options.increment(s.key, sum), nil
}

func (s *keyState) notIncremented() error {
	return newError(ErrInvalid, "NOT_INCREMENTED", "%q is not a counter, or would overflow; nothing was applied", s.key)
}

func add(a, b int64) (sum int64, fits bool) {
	return a + b, (a+b >= a) == (b >= 0)
}
