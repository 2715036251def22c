package fulcrum

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "fulcrum.example/fulcrum/fulcrumpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The kinds of errors, for [errors.Is]. Each [Error] has one kind. Only after the last three can a call have changed
// data.
var (
	// ErrNotFound means that the key has no value.
	ErrNotFound = errors.New("the key has no value")
	// ErrConditionFailed means that a condition or a bound did not hold.
	ErrConditionFailed = errors.New("a condition did not hold")
	// ErrInvalid means that the request was rejected, and would fail again, except after NOT_WHOLE. [Error.Code] gives
	// the reason.
	ErrInvalid = errors.New("the request was rejected")
	// ErrUnavailable means that the call was not served before its context ended. A later call can succeed.
	ErrUnavailable = errors.New("the request was not served")
	// ErrAborted means that every attempt of a transaction was aborted.
	ErrAborted = errors.New("the transaction was aborted")
	// ErrConflict means that a key of a leaderless keyspace has siblings.
	ErrConflict = errors.New("the key has siblings")
	// ErrCodec means that the codec has rejected a value. The error also wraps that of the codec.
	ErrCodec = errors.New("the codec rejected a value")
	// ErrLocked means that another client holds the lock.
	ErrLocked = errors.New("the lock is held")

	// ErrUnknownOutcome means that the write or the commit may have been applied.
	ErrUnknownOutcome = errors.New("the outcome is unknown")
	// ErrIncomplete means that some writes of a batch failed, and that others may have been applied.
	ErrIncomplete = errors.New("some writes failed")
	// ErrLeaseLost means that a lease or a lock has ended without a release. Another client may hold its keys.
	// A transaction whose fence fails with it has applied nothing.
	ErrLeaseLost = errors.New("the lease was lost")
)

// Error is the type of all errors of the package. The client has already repeated every attempt that was safe to repeat.
// If the context has ended the call, the error also matches [context.Canceled] or [context.DeadlineExceeded].
type Error struct {
	// Code is a short stable name, such as UNKNOWN_KEYSPACE.
	Code string
	// Keyspace is the keyspace whose condition or fence has failed.
	Keyspace string
	// Key is the key whose condition or codec has failed, or the lock of a fence.
	Key string
	// CurrentVersion is the version of the key whose condition has failed. It is 0 if the key had no value.
	CurrentVersion uint64
	// ExpiresAt is the expiry of the counter whose bound has refused a plain increment. It is zero for no expiry.
	ExpiresAt time.Time
	// Failures has the error of each failed write of a batch, by key. An append has its index in decimal instead.
	Failures map[string]error

	kind    error
	message string
	// cause is never an *Error, because the error would then match two kinds.
	cause   error
	details *pb.Error
	lookUp  func(context.Context) (bool, error)
	isFence bool
}

// Error says what failed, whether the request was applied, and what to do next.
func (e *Error) Error() string { return "fulcrum: " + e.message }

// Is reports whether target is the kind of the error.
func (e *Error) Is(target error) bool { return target == e.kind }

// Unwrap returns the error of the context or of the codec, if it is the cause.
func (e *Error) Unwrap() error { return e.cause }

// NothingApplied reports whether it is certain that the call has changed nothing.
func (e *Error) NothingApplied() bool {
	return e.kind != ErrUnknownOutcome && e.kind != ErrIncomplete && (e.kind != ErrLeaseLost || e.isFence)
}

// LookUp reports whether a transaction or a write with an unknown outcome was applied. It aborts an undecided
// transaction, but a write that has not arrived can still be applied. It fails with [ErrUnknownOutcome] if the outcome
// is still unknown. Batches, range deletes, locks and leaderless writes have no lookup, which is [ErrInvalid].
func (e *Error) LookUp(ctx context.Context) (applied bool, err error) {
	if e.lookUp == nil {
		return false, invalid("only a transaction or a write of one key can be looked up; read the keys instead")
	}
	return e.lookUp(ctx)
}

func newError(kind error, code, format string, args ...any) *Error {
	return &Error{Code: code, kind: kind, message: fmt.Sprintf(format, args...)}
}

func (e *Error) causedBy(cause error) *Error {
	e.cause = cause
	return e
}

func invalid(format string, args ...any) *Error {
	return newError(ErrInvalid, "INVALID", format+"; nothing was applied", args...)
}

func unknownOutcome(format string, args ...any) *Error {
	return newError(ErrUnknownOutcome, "UNKNOWN", format, args...)
}

// unreachable is the error of a request that has left no trace at a router.
func unreachable(reason string) *Error {
	const advice = "check the router address, or start a local cluster with `fulcrum dev`"
	return newError(ErrUnavailable, "UNREACHABLE", "no router responded (%s); nothing was applied; %s", reason, advice)
}

// retired is the error of an attempt that must continue on another connection.
func retired(address string) *Error {
	const format = "the connection to %s is retiring; nothing was applied; retry the request"
	return newError(ErrUnavailable, "RECONNECT", format, address)
}

func clientClosed() *Error {
	return newError(ErrInvalid, "CLOSED", "the client is closed; nothing was applied; create a new client")
}

// interrupted is the error of a call whose context has ended before the call changed anything.
func interrupted(ctx context.Context) *Error {
	if ctx.Err() == context.Canceled {
		return newError(ErrUnavailable, "CANCELLED", "the call was cancelled; nothing was applied").causedBy(ctx.Err())
	}
	const message = "the call timed out; nothing was applied; retry it later"
	return newError(ErrUnavailable, "DEADLINE_EXCEEDED", message).causedBy(context.DeadlineExceeded)
}

func conditionFailed(keyspace, key string, currentVersion uint64) *Error {
	const format = "the condition on %q in %q does not hold; nothing was written"
	failure := newError(ErrConditionFailed, "CONDITION_FAILED", format, key, keyspace)
	failure.Keyspace, failure.Key, failure.CurrentVersion = keyspace, key, currentVersion
	return failure
}

func fenceFailed(keyspace, name string) *Error {
	const format = "the lock %q in %q was lost; the transaction was not applied; stop the work that it protects"
	failure := newError(ErrLeaseLost, "LEASE_LOST", format, name, keyspace)
	failure.Keyspace, failure.Key, failure.isFence = keyspace, name, true
	return failure
}

func errorOf(details *pb.Error) *Error {
	failure := &Error{Code: details.Code, kind: ErrUnknownOutcome, message: details.Message, details: details}
	switch details.Action {
	case pb.ErrorAction_ERROR_ACTION_FIX_REQUEST, pb.ErrorAction_ERROR_ACTION_OPERATOR:
		failure.kind = ErrInvalid
	case pb.ErrorAction_ERROR_ACTION_RETRY, pb.ErrorAction_ERROR_ACTION_REDIRECT:
		failure.kind = ErrUnavailable
	}
	if details.Code == "ABORTED" {
		failure.kind = ErrAborted
	}
	if details.Code == "NOT_WHOLE" {
		failure.message = strings.Replace(failure.message, "`allow_torn`", "AllowTorn()", 1)
	}
	return failure
}

// errorOfStatus returns the router's own error if the status contains one. Otherwise, the gRPC code decides.
func errorOfStatus(address string, err error) *Error {
	found := status.Convert(err)
	for _, detail := range found.Details() {
		if details, ok := detail.(*pb.Error); ok {
			return errorOf(details)
		}
	}

	// gRPC repeats a stream that GOAWAY has refused only once, and only if it is small. Only these texts show the rest.
	switch found.Message() {
	case "the connection is draining", "the stream is rejected because server is draining the connection":
		return retired(address)
	}

	reason := fmt.Sprintf("%s: gRPC status %s: %s", address, found.Code(), found.Message())
	if strings.Contains(found.Message(), "HTTP status code received from server: 413") {
		return invalid("a proxy at %s rejects the size of the request; split it, or raise client_max_body_size", address)
	}
	switch found.Code() {
	case codes.InvalidArgument, codes.PermissionDenied, codes.Unimplemented, codes.Unauthenticated:
		return invalid("%s", reason)
	default:
		return unknownOutcome("%s", reason)
	}
}

// asError returns the package's error in err. It treats any other error as an unknown outcome.
func asError(err error) *Error {
	if failure, ok := errors.AsType[*Error](err); ok {
		return failure
	}
	return unknownOutcome("%v", err)
}

func hasCode(err error, codes ...string) bool {
	return err != nil && slices.Contains(codes, asError(err).Code)
}
