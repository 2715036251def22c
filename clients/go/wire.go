package fulcrum

import (
	"bytes"
	"cmp"
	"unicode/utf8"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// The field numbers follow kv.proto and types.proto. The tests compare the results with those of the generated code.
const (
	// The requests and responses of both pipelines, and their items.
	itemsField, idField protowire.Number = 1, 1
	// PipelineOp and PipelineAnswer.
	getField, writeField, traceField protowire.Number = 2, 3, 6
	// PipelineOp and TransactionCall.
	keyHistoryField, transactionHistoryField protowire.Number = 11, 6
	// GetRequest.
	keyspaceField, keyField, optionsField protowire.Number = 1, 2, 3
	// GetResponse and WriteResponse.
	resultField, receiptField protowire.Number = 1, 2
	// Value.
	valueField, versionField, expiryField protowire.Number = 1, 2, 3
)

// pipelineCodec is the codec of protobuf, except that pipelines send bytes and receive into a function. That function
// must copy the bytes that it keeps. A [scanPage] decodes itself too.
type pipelineCodec struct{ encoding.CodecV2 }

// Name is empty, so that the content type stays application/grpc.
func (pipelineCodec) Name() string { return "" }

func (c pipelineCodec) Marshal(message any) (mem.BufferSlice, error) {
	if encoded, ok := message.([]byte); ok {
		return mem.BufferSlice{mem.SliceBuffer(encoded)}, nil
	}
	return c.CodecV2.Marshal(message)
}

func (c pipelineCodec) Unmarshal(data mem.BufferSlice, message any) error {
	switch message := message.(type) {
	case func(mem.BufferSlice) error:
		return message(data)
	case *scanPage:
		return message.unmarshal(data)
	default:
		return c.CodecV2.Unmarshal(data, message)
	}
}

// encodeGet encodes a PipelineOp with a get. The generated code would need reflection and 3 more allocations.
func encodeGet(keyspace string, key []byte, options *pb.ReadOptions) ([]byte, error) {
	get := make([]byte, 0, 128)
	get = appendField(appendField(get, keyspaceField, []byte(keyspace)), keyField, key)
	if options != nil {
		encoded, err := encode(options)
		if err != nil {
			return nil, err
		}
		get = appendField(get, optionsField, encoded)
	}

	if !utf8.ValidString(keyspace) {
		return nil, invalid("cannot encode the request: the name of the keyspace is not UTF-8")
	}
	operation := make([]byte, 0, protowire.SizeTag(getField)+protowire.SizeBytes(len(get)))
	return appendField(operation, getField, get), checkSize(get)
}

func appendNumber(message []byte, field protowire.Number, number uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(message, field, protowire.VarintType), number)
}

func appendField(message []byte, number protowire.Number, content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(message, number, protowire.BytesType), content)
}

// fields are the unread fields of a message. A method reads the next field only if that is intact and has the given
// number, which must be below 16.
type fields []byte

func (f *fields) number(field protowire.Number) uint64 {
	if len(*f) > 0 && uint64((*f)[0]) == protowire.EncodeTag(field, protowire.VarintType) {
		if number, size := protowire.ConsumeVarint((*f)[1:]); size > 0 {
			*f = (*f)[1+size:]
			return number
		}
	}
	return 0
}

func (f *fields) content(field protowire.Number) fields {
	if len(*f) > 0 && uint64((*f)[0]) == protowire.EncodeTag(field, protowire.BytesType) {
		if content, size := protowire.ConsumeBytes((*f)[1:]); size > 0 {
			*f = (*f)[1+size:]
			return content
		}
	}
	return nil
}

// usualValue reads a Value, and reports whether it has just the usual fields. The value shares the message's memory.
func (f *fields) usualValue(value *pb.Value) bool {
	value.Value, value.Version, value.ExpiresAtMs = f.content(valueField), f.number(versionField), f.number(expiryField)
	return len(*f) == 0
}

// eachItem visits the items in a message of a pipeline, and skips unknown fields.
func eachItem(message fields, visit func(fields) error) error {
	for len(message) > 0 {
		if item := message.content(itemsField); item != nil {
			if err := visit(item); err != nil {
				return err
			}
			continue
		}
		_, _, size := protowire.ConsumeField(message)
		if size < 0 {
			return protowire.ParseError(size)
		}
		message = message[size:]
	}
	return nil
}

// keyAnswer is an answer of Kv.Pipeline. A get that has found a value in an ordered keyspace needs no messages.
type keyAnswer struct {
	// PipelineAnswer is nil for such a get, which has the other fields instead.
	*pb.PipelineAnswer
	id, version, expiresAtMs uint64
	value                    []byte
	receipt                  *Receipt
}

func (a keyAnswer) GetId() uint64 { return cmp.Or(a.id, a.PipelineAnswer.GetId()) }

// GetGet returns the response to a get in either form, or nil.
func (a *keyAnswer) GetGet() *pb.GetResponse {
	if a.PipelineAnswer != nil {
		return a.PipelineAnswer.GetGet()
	}
	value := &pb.Value{Value: a.value, Version: a.version, ExpiresAtMs: a.expiresAtMs}
	return &pb.GetResponse{Value: value, Receipt: a.receipt}
}

// answerDecoder decodes the answers of one stream. Calls that the router has coalesced get adjacent answers with
// identical receipts. These answers share one decoded receipt.
type answerDecoder struct {
	encodedReceipt []byte
	receipt        *Receipt
}

func (*answerDecoder) transactionAnswer(encoded []byte) (*pb.TransactionAnswer, error) {
	answer := &pb.TransactionAnswer{}
	return answer, proto.Unmarshal(encoded, answer)
}

// keyAnswer leaves an answer to the generated code, unless it has just the usual fields in the usual order.
func (d *answerDecoder) keyAnswer(encoded []byte) (keyAnswer, error) {
	rest := fields(encoded)
	id := rest.number(idField)
	response := rest.content(getField)
	isGet := response != nil
	if !isGet {
		response = rest.content(writeField)
	}
	result := response.content(resultField)
	receipt := response.content(receiptField)
	isUsual := len(rest) == 0 && len(response) == 0 && result != nil && d.takeReceipt(receipt)

	if isUsual && !isGet {
		written := &pb.WriteResponse{Outcome: &pb.WriteOutcome{}, Receipt: d.receipt}
		answer := &pb.PipelineAnswer{Id: id, Answer: &pb.PipelineAnswer_Write{Write: written}}
		return keyAnswer{PipelineAnswer: answer}, proto.Unmarshal(result, written.Outcome)
	}

	var found pb.Value
	if isUsual && result.usualValue(&found) {
		value := bytes.Clone(found.Value)
		return keyAnswer{id: id, value: value, version: found.Version, expiresAtMs: found.ExpiresAtMs, receipt: d.receipt}, nil
	}

	answer := &pb.PipelineAnswer{}
	return keyAnswer{PipelineAnswer: answer}, proto.Unmarshal(encoded, answer)
}

// takeReceipt decodes a receipt, unless it repeats the last one. It reports whether the receipt is valid.
func (d *answerDecoder) takeReceipt(encoded []byte) bool {
	if !bytes.Equal(encoded, d.encodedReceipt) {
		receipt := &Receipt{}
		if proto.Unmarshal(encoded, receipt) != nil {
			return false
		}
		d.encodedReceipt, d.receipt = append(d.encodedReceipt[:0], encoded...), receipt
	}
	return len(encoded) > 0
}
