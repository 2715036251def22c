package fulcrum

import (
	"bytes"
	"slices"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// The field numbers of ScanPage and its Row.
const rowsField, rowKeyField, rowValueField protowire.Number = 1, 1, 2

// scanPage is a page of a scan whose first rows can stay encoded. The generated code would allocate two messages and a
// key for each row, and their garbage costs more time than the rest of the scan.
type scanPage struct {
	// ScanPage has the other fields, and the rows from the first one that is not usual.
	*pb.ScanPage
	// encoded has the rows before those. It is the start of a buffer, which the next page of the stream reuses.
	encoded fields
}

// unmarshal replaces the content of the page.
func (p *scanPage) unmarshal(data mem.BufferSlice) error {
	message := slices.Grow(p.encoded[:0], data.Len())[:data.Len()]
	data.CopyTo(message)

	rest := message
	for rest.usualRow(&pb.Value{}) != nil {
		// The loop only finds the end of these rows.
	}
	p.ScanPage, p.encoded = &pb.ScanPage{}, message[:len(message)-len(rest)]
	return proto.Unmarshal(rest, p.ScanPage)
}

// usualRow reads the next field if it is the row of an ordered keyspace, with just the usual fields in the usual order.
// It returns the key, or else nil. The key and the value share the memory of the message.
func (f *fields) usualRow(value *pb.Value) []byte {
	rest := *f
	row := rest.content(rowsField)
	key, stored := row.content(rowKeyField), row.content(rowValueField)
	if key == nil || stored == nil || len(row) > 0 || !stored.usualValue(value) {
		return nil
	}
	*f = rest
	return key
}

// rows yields each key with its values. The caller may keep only the bytes of a value.
func (p *scanPage) rows(yield func(key []byte, values []*pb.Value) bool) {
	value := &pb.Value{}
	values := []*pb.Value{value}
	for rest := p.encoded; len(rest) > 0; {
		key := rest.usualRow(value)
		value.Value = bytes.Clone(value.Value)
		if !yield(key, values) {
			return
		}
	}
	for _, row := range p.Rows {
		if !yield(row.Key, valuesOf(row.Value, row.Siblings)) {
			return
		}
	}
}
