package fulcrum

import (
	"encoding/base64"
	"slices"
	"sync"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

const (
	// sessionMaxBytes limits the text of a session token, which is untrusted input.
	sessionMaxBytes = 64 << 10
	// The approximate memory for the causal contexts of one keyspace, and for each in addition to its bytes.
	contextsMaxBytes     = 16 << 20
	contextOverheadBytes = 100
)

// session is what a handle has seen of one keyspace. A read at the level Session returns nothing older.
type session struct {
	// snapshot serves all reads, unless it is nil. A running read thus keeps it reachable.
	snapshot *Snapshot
	// level is that of reads without a level of their own. Nil means the keyspace's default.
	level *pb.Consistency

	mu   sync.Mutex
	seen *pb.SessionToken
	// unknownGroups have committed a write of the session at an unknown position.
	unknownGroups map[uint64]bool
}

func newSession(level *pb.Consistency) *session {
	seen := &pb.SessionToken{Groups: map[uint64]*pb.LogPosition{}, Clocks: map[uint64]*pb.VersionVector{}}
	return &session{level: level, seen: seen, unknownGroups: map[uint64]bool{}}
}

func parseSession(text string) (*session, error) {
	s := newSession(Session.wire)
	if text == "" {
		return s, nil
	}
	isToken := len(text) <= sessionMaxBytes && parseToken(text, proto.UnmarshalOptions{Merge: true}, s.seen)
	if !isToken || len(s.seen.ProtoReflect().GetUnknown()) > 0 {
		return nil, invalid("the text is no session token; pass the result of SessionToken, or \"\" for a new session")
	}
	return s, nil
}

func parseToken(text string, options proto.UnmarshalOptions, token proto.Message) bool {
	encoded, err := base64.RawURLEncoding.DecodeString(text)
	return err == nil && options.Unmarshal(encoded, token) == nil
}

func formatToken(token proto.Message) string {
	// The tokens were decoded or built by this package, so they can be encoded.
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(token)
	return base64.RawURLEncoding.EncodeToString(encoded)
}

// text exports the session. An unknown group has the position 0.0.
func (s *session) text() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	token := proto.CloneOf(s.seen)
	for group := range s.unknownGroups {
		proto.Merge(token, &pb.SessionToken{Groups: map[uint64]*pb.LogPosition{group: {}}})
	}
	return formatToken(token)
}

// token returns the token for a request. Without one, the primaries serve reads at the level Session.
func (s *session) token() *pb.SessionToken {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.seen.MapVersion == 0 || len(s.unknownGroups) > 0 {
		return nil
	}
	return proto.CloneOf(s.seen)
}

func (s *session) observe(receipts ...*Receipt) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, receipt := range receipts {
		group := receipt.GetGroup()
		s.seen.MapVersion = max(s.seen.MapVersion, receipt.GetMapVersion())
		if receipt.GetRole() == pb.Role_ROLE_PRIMARY {
			delete(s.unknownGroups, group)
		}

		s.advancePosition(receipt)
		for _, dot := range receipt.GetQuorum().GetClock() {
			s.advanceClock(group, dot)
		}
	}
}

func (s *session) advancePosition(receipt *Receipt) {
	group, epoch, index := receipt.GetGroup(), receipt.GetEpoch(), receipt.GetIndex()
	known := s.seen.Groups[group]
	switch {
	case known == nil && receipt.GetBasis() == pb.StalenessBasis_STALENESS_BASIS_READ_LEASE:
		// The position of a local read can precede acknowledged writes, so it must not be the first one.
		s.seen.Groups[group] = &pb.LogPosition{}
	case known != nil && known.Index == 0 && receipt.GetRole() != pb.Role_ROLE_PRIMARY:
		// Only the primary replaces the unknown position 0.0.
	case epoch > known.GetEpoch() || (epoch == known.GetEpoch() && index > known.GetIndex()):
		s.seen.Groups[group] = &pb.LogPosition{Epoch: epoch, Index: index}
	}
}

func (s *session) advanceClock(group uint64, dot *pb.Dot) {
	dots := s.seen.Clocks[group].GetDots()
	if at := slices.IndexFunc(dots, func(known *pb.Dot) bool { return known.Actor == dot.Actor }); at >= 0 {
		dots[at].Counter = max(dots[at].Counter, dot.Counter)
		return
	}
	s.seen.Clocks[group] = &pb.VersionVector{Dots: append(dots, proto.CloneOf(dot))}
}

func (s *session) markUnknown(group uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unknownGroups[group] = true
}

// forgetIfLost removes a position that an async failover has lost. Requests would otherwise fail for ever.
func (s *session) forgetIfLost(err error) {
	if !hasCode(err, "HISTORY_LOST") {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.seen.Groups, asError(err).details.GetGroup())
}

// causalContexts has the last known contexts of leaderless keys. Forgetting one only costs a read.
type causalContexts struct {
	mu    sync.Mutex
	byKey map[string][]byte
	bytes int
}

// take removes and returns the context of a key.
func (c *causalContexts) take(key []byte) (context []byte, isKnown bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if context, isKnown = c.byKey[string(key)]; isKnown {
		delete(c.byKey, string(key))
	}
	return context, isKnown
}

func (c *causalContexts) remember(key, context []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.bytes += len(key) + len(context) + contextOverheadBytes
	if c.byKey == nil || c.bytes > contextsMaxBytes {
		c.byKey, c.bytes = map[string][]byte{}, 0
	}
	c.byKey[string(key)] = slices.Clone(context)
}
