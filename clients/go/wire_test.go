package fulcrum

import (
	"bytes"
	"testing"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

func TestGetsAreEncodedLikeGeneratedOnes(t *testing.T) {
	key := bytes.Repeat([]byte("k"), 300)
	for _, options := range []*pb.ReadOptions{nil, {}, {Consistency: Session.wire}} {
		get := &pb.GetRequest{Keyspace: "orders", Key: key, Options: options}
		expected := &pb.PipelineOp{Op: &pb.PipelineOp_Get{Get: get}, Trace: []byte("trace")}
		encoded, _ := encodeGet("orders", key, options)
		decoded := &pb.PipelineOp{}
		err := proto.Unmarshal(appendField(encoded, traceField, expected.Trace), decoded)
		if err != nil || !proto.Equal(decoded, expected) {
			t.Errorf("got %v, %v; want %v", decoded, err, expected)
		}
	}
	if _, err := encodeGet("\xff", key, nil); !hasCode(err, "INVALID") {
		t.Errorf("a name that is not UTF-8 would end the stream; got %v", err)
	}
}

func TestAnswersAreDecodedLikeGeneratedOnesAndShareIdenticalReceipts(t *testing.T) {
	value := &pb.Value{Value: []byte("v"), Version: 3, ExpiresAtMs: 4}
	var decoder answerDecoder
	var receipts []*Receipt
	for _, get := range []*pb.GetResponse{
		{Value: value, Receipt: &Receipt{Index: 1}},
		{Value: &pb.Value{}, Receipt: &Receipt{Index: 1}},
		{Value: value, Receipt: &Receipt{Index: 2}},
		{Value: value},
		{Receipt: &Receipt{Index: 2}},
		{Value: &pb.Value{WrittenAtMs: 5}, Receipt: &Receipt{Index: 2}},
		{Value: value, Context: []byte("context"), Receipt: &Receipt{Index: 2}},
	} {
		encoded, _ := proto.Marshal(&pb.PipelineAnswer{Id: 300, Answer: &pb.PipelineAnswer_Get{Get: get}})
		if _, err := decoder.keyAnswer(encoded[:len(encoded)-1]); err == nil {
			t.Errorf("a part of %v was accepted", get)
		}
		answer, err := decoder.keyAnswer(encoded)
		// The stream reuses its buffer.
		clear(encoded)
		if err != nil || answer.GetId() != 300 || !proto.Equal(answer.GetGet(), get) {
			t.Fatalf("got %v, %v; want %v", answer.GetGet(), err, get)
		}
		receipts = append(receipts, answer.GetGet().Receipt)
	}
	if receipts[0] != receipts[1] {
		t.Error("an identical receipt was decoded again")
	}
}
