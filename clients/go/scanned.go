package fulcrum

import (
	"slices"
	"strings"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// noEnd stands for an open end. It lies above all keys and their successors.
var noEnd = strings.Repeat("\xff", 4098)

// span has the keys from start on, up to the first key after them.
type span struct{ start, end string }

func (s span) overlap(other span) span  { return span{max(s.start, other.start), min(s.end, other.end)} }
func (s span) isEmpty() bool            { return s.start >= s.end }
func (s span) contains(key string) bool { return s.start <= key && key < s.end }

// through returns the part that a scan has covered when it reaches the key last.
func (s span) through(last []byte, reverse bool) span {
	if reverse {
		return span{string(last), s.end}
	}
	return span{s.start, string(last) + "\x00"}
}

func spanOf(keys Range) span {
	all := span{keys.Prefix, noEnd}
	for last := len(keys.Prefix) - 1; last >= 0 && all.end == noEnd; last-- {
		if keys.Prefix[last] != 0xff {
			all.end = keys.Prefix[:last] + string([]byte{keys.Prefix[last] + 1})
		}
	}
	if keys.End == "" {
		keys.End = noEnd
	}
	return all.overlap(span{keys.Start, keys.End})
}

// knownKey is a key that a scan has found, or that the transaction has written.
type knownKey struct {
	keyState
	// value is nil unless a scan has found the key.
	value *pb.Value
}

func compareKeys(a, b knownKey) int { return strings.Compare(a.key, b.key) }

func searchKey(ascending []knownKey, key string) (index int, isFound bool) {
	return slices.BinarySearchFunc(ascending, key, func(row knownKey, key string) int { return strings.Compare(row.key, key) })
}

// scannedRows has the stored rows that the scans of one attempt have found in a keyspace.
type scannedRows struct {
	// rows is in ascending order.
	rows []knownKey
	// unread has the keys that no scan has covered, in ascending order.
	unread []span
}

// rangeScan reads the parts of one range that no earlier scan has covered, in its direction.
type rangeScan struct {
	scanned *scannedRows
	name    rangeName
	all     span
	// unread is the next part to read, unless isComplete.
	unread     span
	isComplete bool
}

func (tx *Tx) beginScan(keyspace string, keys Range) *rangeScan {
	if tx.scanned[keyspace] == nil {
		tx.scanned[keyspace] = &scannedRows{unread: []span{{"", noEnd}}}
	}
	all := spanOf(keys)
	scan := &rangeScan{scanned: tx.scanned[keyspace], name: rangeName{keyspace, keys}, all: all, unread: all}

	// Unusual bounds always reach the servers, which can reject them.
	isUsual := func(bound string) bool { return bound == "" || strings.HasPrefix(bound, keys.Prefix) }
	if !all.isEmpty() && isUsual(keys.Start) && isUsual(keys.End) {
		scan.findUnread()
	}
	return scan
}

func (s *rangeScan) findUnread() {
	s.isComplete = true
	for _, unread := range s.scanned.unread {
		if part := unread.overlap(s.all); !part.isEmpty() && (s.isComplete || s.name.Reverse) {
			s.unread, s.isComplete = part, false
		}
	}
}

// known returns the part of the range that precedes the unread one.
func (s *rangeScan) known() span {
	switch {
	case s.isComplete:
		return s.all
	case s.name.Reverse:
		return span{s.unread.end, s.all.end}
	default:
		return span{s.all.start, s.unread.start}
	}
}

// request asks for the first rows of the unread part. The limit 0 asks for all rows.
func (s *rangeScan) request(limit int) rangeName {
	request := s.name
	request.Limit = limit
	if s.unread.start != s.all.start {
		request.Start = s.unread.start
	}
	if s.unread.end != s.all.end {
		request.End = s.unread.end
	}
	return request
}

// add records the response to a request. A full page covers the unread part only up to its last key.
func (s *rangeScan) add(limit int, rows []*pb.RangeRows_Row) {
	covered := s.unread
	if limit > 0 && len(rows) == limit {
		covered = covered.through(rows[limit-1].Key, s.name.Reverse)
	}

	// The first read of a key counts.
	known := slices.Grow(s.scanned.rows, len(rows))
	for _, row := range rows {
		known = append(known, knownKey{keyState{keyName: keyName{s.name.keyspace, string(row.Key)}}, row.Value})
	}
	slices.SortStableFunc(known, compareKeys)
	s.scanned.rows = slices.CompactFunc(known, func(a, b knownKey) bool { return a.key == b.key })

	if !covered.isEmpty() {
		var rest []span
		for _, old := range s.scanned.unread {
			rest = append(rest, old.overlap(span{"", covered.start}), old.overlap(span{covered.end, noEnd}))
		}
		s.scanned.unread = slices.DeleteFunc(rest, span.isEmpty)
	}
	s.findUnread()
}
