package fulcrum

import (
	"context"
	"slices"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/protobuf/proto"
)

// releaseTimeout limits the release of read locks. They also expire.
const releaseTimeout = time.Second

type rangeName struct {
	keyspace string
	Range
}

// reader makes the reads of one attempt. After an abort, they use a snapshot or read locks, so the transaction cannot
// starve.
type reader struct {
	client           *Client
	id, firstAttempt *pb.TransactionId
	history          *history
	begunAt          time.Time
	takesLocks       bool
	// isSnapshot is set if all results came from one consistent read.
	isSnapshot bool

	// keys and ranges are all that the attempt has asked for.
	keys   []keyName
	ranges []rangeName

	prefetchedKeys     map[keyName]*pb.Observed
	prefetchedRanges   map[rangeName]*pb.RangeRows
	prefetchedReceipts []*Receipt
	// releases has the requests that release the read locks.
	releases []*pb.TransactionReadRequest
}

// prefetch repeats the reads of an aborted attempt in one request. After a failure, the function sends its own.
func (r *reader) prefetch(ctx context.Context, aborted *reader, consistent bool) {
	if len(aborted.keys)+len(aborted.ranges) == 0 {
		return
	}
	results, err := r.send(ctx, aborted.keys, aborted.ranges, consistent)
	if err != nil {
		return
	}

	r.prefetchedKeys, r.prefetchedRanges = map[keyName]*pb.Observed{}, map[rangeName]*pb.RangeRows{}
	for index, name := range aborted.keys {
		r.prefetchedKeys[name] = results.Observed[index]
	}
	for index, name := range aborted.ranges {
		r.prefetchedRanges[name] = results.Ranges[index]
	}
	r.prefetchedReceipts, r.isSnapshot = results.Receipts, consistent
}

// read returns prefetched results if all are present, and otherwise asks the servers.
func (r *reader) read(ctx context.Context, keys []keyName, ranges []rangeName) (*pb.TransactionReadResponse, error) {
	r.keys, r.ranges = append(r.keys, keys...), append(r.ranges, ranges...)

	known := &pb.TransactionReadResponse{Receipts: r.prefetchedReceipts}
	for _, name := range keys {
		known.Observed = append(known.Observed, r.prefetchedKeys[name])
	}
	for _, name := range ranges {
		known.Ranges = append(known.Ranges, r.prefetchedRanges[name])
	}
	if !slices.Contains(known.Observed, nil) && !slices.Contains(known.Ranges, nil) {
		return known, nil
	}

	r.isSnapshot = false
	ctx, cancel := r.client.limit(ctx)
	defer cancel()
	return r.send(ctx, keys, ranges, false)
}

func (r *reader) send(
	ctx context.Context, keys []keyName, ranges []rangeName, consistent bool,
) (*pb.TransactionReadResponse, error) {
	request := &pb.TransactionReadRequest{Id: r.id, FirstAttempt: r.firstAttempt, Consistent: consistent}
	for _, name := range keys {
		request.Keys = append(request.Keys, &pb.KeyRef{Keyspace: name.keyspace, Key: []byte(name.key)})
	}
	for _, name := range ranges {
		request.Ranges = append(request.Ranges, &pb.RangeRead{
			Keyspace: name.keyspace, Prefix: []byte(name.Prefix), Start: []byte(name.Start), End: []byte(name.End),
			Limit: uint32(name.Limit), Reverse: name.Reverse, KeysOnly: name.KeysOnly,
		})
	}

	if r.takesLocks {
		id, err := r.client.newTransactionID(ctx)
		if err != nil {
			return nil, err
		}
		request.Id, request.Locking = id, pb.TransactionReadRequest_LOCKING_ACQUIRE

		// The release is recorded first, because a failed read may have taken locks too.
		release := proto.CloneOf(request)
		release.Locking = pb.TransactionReadRequest_LOCKING_RELEASE
		r.releases = append(r.releases, release)
	}

	results, err := r.call(ctx, r.history, request)
	if err == nil && (len(results.GetObserved()) != len(keys) || len(results.GetRanges()) != len(ranges)) {
		return nil, malformedResponse()
	}
	return results, err
}

func (r *reader) call(
	ctx context.Context, h *history, request *pb.TransactionReadRequest,
) (*pb.TransactionReadResponse, error) {
	call := &pb.TransactionCall{Call: &pb.TransactionCall_Read{Read: request}}
	answer, err := r.client.callTransactions(ctx, h, &retries{}, call)
	return answer.GetRead(), err
}

// releaseLocks releases the read locks in the background.
func (r *reader) releaseLocks() {
	for _, request := range r.releases {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), releaseTimeout)
			defer cancel()
			_, _ = r.call(ctx, nil, request)
		}()
	}
}
