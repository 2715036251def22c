package fulcrum

import (
	"slices"
	"strings"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// ReadOption is a [Level], or the result of [Accept] or [AllowTorn].
type ReadOption interface {
	applyTo(*pb.ReadOptions) error
}

// Level is the consistency level of a read. A read without one has the default level of its keyspace.
type Level struct{ wire *pb.Consistency }

var (
	// Linearizable sees every write that was acknowledged before the read began. Not in async and leaderless keyspaces.
	Linearizable = Level{&pb.Consistency{Level: &pb.Consistency_Linearizable_{}}}
	// Session returns nothing older than the handle's session has seen.
	Session = Level{&pb.Consistency{Level: &pb.Consistency_Session_{Session: &pb.Consistency_Session{}}}}
	// Eventual returns the current state of the nearest replica.
	Eventual = Level{&pb.Consistency{Level: &pb.Consistency_Eventual_{}}}
)

// Bounded allows a value that is at most this stale, rounded down to milliseconds. The bound must be at least 1 ms.
func Bounded(staleness time.Duration) Level {
	if staleness < time.Millisecond {
		return Level{}
	}
	return Level{&pb.Consistency{Level: &pb.Consistency_BoundedMs{BoundedMs: uint64(staleness.Milliseconds())}}}
}

func (l Level) check() error {
	if l.wire == nil {
		return invalid("a level is Linearizable, Session, Eventual, or Bounded with at least time.Millisecond")
	}
	return nil
}

func (l Level) applyTo(options *pb.ReadOptions) error {
	if options.Consistency != nil {
		return invalid("a read has one level; list weaker ones with Accept")
	}
	options.Consistency = l.wire
	return l.check()
}

type acceptedLevels struct {
	within time.Duration
	levels []Level
}

// Accept lists weaker levels, best first. The read gets the strongest level that can arrive within the given time, or
// before its deadline if that time is 0. The receipt names the achieved level.
func Accept(within time.Duration, levels ...Level) ReadOption { return acceptedLevels{within, levels} }

func (a acceptedLevels) applyTo(options *pb.ReadOptions) error {
	if (a.within != 0 && a.within < time.Microsecond) || len(a.levels) == 0 {
		return invalid("Accept takes 0 or a duration such as 20*time.Millisecond, and at least one level")
	}

	options.WithinUs = uint64(a.within.Microseconds())
	for _, level := range a.levels {
		if err := level.check(); err != nil {
			return err
		}
		options.Acceptable = append(options.Acceptable, level.wire)
	}
	return nil
}

type allowTorn struct{}

// AllowTorn lets GetMany, Scan and Count show parts of transactions. They then need no snapshot, and never fail with
// the code NOT_WHOLE.
func AllowTorn() ReadOption { return allowTorn{} }

func (allowTorn) applyTo(options *pb.ReadOptions) error {
	options.AllowTorn = true
	return nil
}

// WriteOption is an option of a write, a lease or a lock. A call fails with [ErrInvalid] on an option that it does not
// list, and on two options of one kind.
type WriteOption struct {
	kind  optionKind
	apply func(*writeOptions) error
}

// optionKind names options in errors.
type optionKind string

const (
	ttlOption       optionKind = "TTL"
	keepOption      optionKind = "KeepExpiry"
	conditionOption optionKind = "one of IfAbsent, IfExists, IfVersion and IfValue"
	perKeyOption    optionKind = "Conditions"
	holderOption    optionKind = "Holder"
	atLeastOption   optionKind = "AtLeast"
	atMostOption    optionKind = "AtMost"
	contextOption   optionKind = "Blind or Replacing"
)

type writeOptions struct {
	ttlMs      uint64
	keepExpiry bool
	condition  *pb.Condition
	perKey     map[string]*pb.Condition
	atLeast    *int64
	atMost     *int64
	holder     string
	// context is nil if the client chooses it.
	context []byte
}

// TTL sets the time to live, which must be at least 1 ms.
func TTL(ttl time.Duration) WriteOption {
	return WriteOption{ttlOption, func(options *writeOptions) error {
		if ttl < time.Millisecond {
			return invalid("the time to live is %v; use a duration such as 10*time.Second, or omit it", ttl)
		}
		options.ttlMs = uint64((ttl-1)/time.Millisecond) + 1
		return nil
	}}
}

// KeepExpiry lets the value of a put take over the expiry of the value that it replaces. If the key has no value, the
// new one never expires, which [IfExists] prevents. It contradicts [TTL]. In a leaderless keyspace, use
// [Keyspace.Update] instead.
func KeepExpiry() WriteOption {
	return WriteOption{keepOption, func(options *writeOptions) error {
		options.keepExpiry = true
		return nil
	}}
}

// Holder names this client in [Keyspace.Locks], by default as HOST:PID. It must contain no secret.
func Holder(name string) WriteOption {
	return WriteOption{holderOption, func(options *writeOptions) error {
		if name == "" {
			return invalid("the name of the holder is empty; set it, or omit the option")
		}
		options.holder = name
		return nil
	}}
}

func onlyIf(condition *pb.Condition) WriteOption {
	return WriteOption{conditionOption, func(options *writeOptions) error {
		options.condition = condition
		return nil
	}}
}

func versionIs(version uint64) *pb.Condition {
	return &pb.Condition{Must: &pb.Condition_Version{Version: version}}
}

var isAbsent = &pb.Condition{Must: &pb.Condition_Absent_{}}

// IfAbsent is the condition that the key has no value. Leaderless keyspaces have no conditions.
func IfAbsent() WriteOption { return onlyIf(isAbsent) }

// IfExists is the condition that the key has a value.
func IfExists() WriteOption { return onlyIf(&pb.Condition{Must: &pb.Condition_Exists_{}}) }

// IfVersion is the condition that the key has a value with this version.
func IfVersion(version uint64) WriteOption { return onlyIf(versionIs(version)) }

// IfValue is the condition that the key has exactly these bytes.
func IfValue(value []byte) WriteOption {
	return onlyIf(&pb.Condition{Must: &pb.Condition_Value{Value: slices.Clone(value)}})
}

// Conditions gives some or all keys of [Keyspace.PutMany] a condition of their own, such as [IfVersion]. One that does
// not hold fails only its write.
func Conditions(byKey map[string]WriteOption) WriteOption {
	return WriteOption{perKeyOption, func(options *writeOptions) error {
		options.perKey = make(map[string]*pb.Condition, len(byKey))
		for key, option := range byKey {
			parsed, err := parseOptions("Conditions", []WriteOption{option}, conditionOption)
			if err != nil {
				return err
			}
			options.perKey[key] = parsed.condition
		}
		return nil
	}}
}

// AtLeast is the condition that a counter has at least this value after the increment.
func AtLeast(bound int64) WriteOption {
	return WriteOption{atLeastOption, func(options *writeOptions) error {
		options.atLeast = &bound
		return nil
	}}
}

// AtMost is the condition that a counter has at most this value after the increment.
func AtMost(bound int64) WriteOption {
	return WriteOption{atMostOption, func(options *writeOptions) error {
		options.atMost = &bound
		return nil
	}}
}

// Replacing makes a leaderless write replace only the values of this [Siblings.Context]. By default, a put replaces the
// values that the client has read, and reads first if it has read nothing. A delete always reads first.
func Replacing(context []byte) WriteOption {
	context = append([]byte{}, context...)
	return WriteOption{contextOption, func(options *writeOptions) error {
		options.context = context
		return nil
	}}
}

// Blind makes a leaderless write replace nothing, so that a put adds a sibling.
func Blind() WriteOption { return Replacing(nil) }

func parseOptions(call string, given []WriteOption, allowed ...optionKind) (writeOptions, error) {
	if len(given) == 0 {
		return writeOptions{}, nil
	}

	var options writeOptions
	for index, option := range given {
		isRepeated := slices.ContainsFunc(given[:index], func(other WriteOption) bool { return other.kind == option.kind })
		if isRepeated || !slices.Contains(allowed, option.kind) {
			var names []string
			for _, kind := range allowed {
				names = append(names, string(kind))
			}
			return options, invalid("%s takes only these options, each once: %s", call, strings.Join(names, ", "))
		}
		if err := option.apply(&options); err != nil {
			return options, err
		}
	}
	if options.keepExpiry && options.ttlMs > 0 {
		return options, invalid("KeepExpiry contradicts TTL; pass only one of them to %s", call)
	}
	return options, nil
}

func (o writeOptions) put(key string, value []byte) *pb.Write {
	put := &pb.Write_Put_{Put: &pb.Write_Put{Value: value, TtlMs: o.ttlMs, KeepExpiry: o.keepExpiry}}
	return &pb.Write{Key: []byte(key), Condition: o.condition, Context: o.context, Mutation: put}
}

func (o writeOptions) delete(key string) *pb.Write {
	remove := &pb.Write_Delete_{Delete: &pb.Write_Delete{}}
	return &pb.Write{Key: []byte(key), Condition: o.condition, Context: o.context, Mutation: remove}
}

func (o writeOptions) append(prefix string, value []byte) *pb.Write {
	mutation := &pb.Write_Append_{Append: &pb.Write_Append{Value: value, TtlMs: o.ttlMs}}
	return &pb.Write{Key: []byte(prefix), Mutation: mutation}
}

func (o writeOptions) increment(key string, by int64) *pb.Write {
	increment := &pb.Write_Increment{By: by, TtlMs: o.ttlMs, AtLeast: o.atLeast, AtMost: o.atMost}
	return &pb.Write{Key: []byte(key), Mutation: &pb.Write_Increment_{Increment: increment}}
}
