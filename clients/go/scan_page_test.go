package fulcrum

import (
	"bytes"
	"slices"
	"testing"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

func TestPagesAreDecodedLikeGeneratedOnes(t *testing.T) {
	usual := &pb.ScanPage_Row{Key: []byte("a"), Value: &pb.Value{Value: []byte("v"), Version: 300, ExpiresAtMs: 4}}
	keyOnly := &pb.ScanPage_Row{Key: []byte("b"), Value: &pb.Value{Version: 5}}
	leaderless := &pb.ScanPage_Row{Key: []byte("c"), Value: &pb.Value{Value: []byte("w"), WrittenAtMs: 6}}
	siblings := &pb.ScanPage_Row{Key: []byte("d"), Siblings: []*pb.Value{usual.Value, leaderless.Value}}

	// One page takes all messages, as in a stream.
	page := &scanPage{}
	for _, test := range []struct {
		rows    []*pb.ScanPage_Row
		decoded int
	}{
		{[]*pb.ScanPage_Row{usual, keyOnly, usual}, 0},
		{nil, 0},
		{[]*pb.ScanPage_Row{usual, leaderless, keyOnly}, 2},
		{[]*pb.ScanPage_Row{siblings, usual}, 2},
	} {
		encoded, _ := proto.Marshal(&pb.ScanPage{Rows: test.rows, ResumeToken: []byte("token"), Count: 7})
		if page.unmarshal(mem.BufferSlice{mem.SliceBuffer(encoded[:3])}) == nil {
			t.Errorf("a part of %v was accepted", test.rows)
		}
		err := page.unmarshal(mem.BufferSlice{mem.SliceBuffer(encoded[:5]), mem.SliceBuffer(encoded[5:])})
		if err != nil || len(page.Rows) != test.decoded || page.Count != 7 || string(page.ResumeToken) != "token" {
			t.Fatalf("got %v, %v for %v", page.ScanPage, err, test.rows)
		}

		index := 0
		var kept, expected [][]byte
		for key, values := range page.rows {
			row := test.rows[index]
			isEqual := func(a, b *pb.Value) bool { return proto.Equal(a, b) }
			if !bytes.Equal(key, row.Key) || !slices.EqualFunc(values, valuesOf(row.Value, row.Siblings), isEqual) {
				t.Errorf("got %q, %v; want %v", key, values, row)
			}
			kept, expected = append(kept, values[0].Value), append(expected, valuesOf(row.Value, row.Siblings)[0].Value)
			index++
		}
		clear(page.encoded)
		if index != len(test.rows) || !slices.EqualFunc(kept, expected, bytes.Equal) {
			t.Errorf("the values %q must outlast their page, and equal %q", kept, expected)
		}
	}
}
