package raftmq

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "raftmq.invalid/raftmq.git/clients/go/raftmqv1"
)

// Reason is a stable identifier of an error. Test for one with errors.Is(err, raftmq.ErrUnknownTopic).
type Reason string

func (r Reason) Error() string { return string(r) }

// ErrCancelled is the reason of a call whose context was cancelled, or whose client or producer was closed.
const ErrCancelled Reason = "CANCELLED"

// Outcome says whether a failed request took effect. It covers all attempts of the request.
type Outcome string

const (
	NotApplied Outcome = "NOT_APPLIED" // The request had no effect, so it is safe to repeat.
	Unknown    Outcome = "UNKNOWN"     // The request may have taken effect, or may still do so.
	Applied    Outcome = "APPLIED"     // The request took effect, although it failed.
)

// Error describes a failed request.
type Error struct {
	Reason     Reason
	Outcome    Outcome
	Code       codes.Code
	Message    string
	Field      string        // Field is the path of the request's invalid field, if any.
	Retriable  bool          // Retriable means that the same request may succeed later.
	RetryAfter time.Duration // RetryAfter is the shortest time to wait before a retry.
	Metadata   map[string]string

	cause error
}

func (e *Error) Error() string {
	return fmt.Sprintf("raftmq: %s: %s (outcome %s)", string(e.Reason), e.Message, e.Outcome)
}

// Is reports whether target is the error's [Reason].
func (e *Error) Is(target error) bool { return target == error(e.Reason) }

// Unwrap returns the error of the context or the [Secret] that ended the request, if any.
func (e *Error) Unwrap() error { return e.cause }

// GRPCStatus lets [status.Code] and [status.FromError] read the error.
func (e *Error) GRPCStatus() *status.Status { return status.New(e.Code, e.Message) }

// ErrorFromProto converts an error inside a response, such as one of the failures of an Ack. It returns nil for nil.
func ErrorFromProto(embedded *pb.Error) error {
	if embedded == nil {
		return nil
	}
	failure := &Error{
		Reason:     Reason(embedded.Reason),
		Code:       codes.Code(embedded.Code),
		Message:    embedded.Message,
		RetryAfter: embedded.RetryAfter.AsDuration(),
		Metadata:   embedded.Metadata,
	}
	failure.setDetail(embedded.Detail)
	return failure
}

func (e *Error) setDetail(detail *pb.ErrorDetail) {
	e.Field, e.Retriable = detail.GetField(), detail.GetRetriable()
	switch detail.GetOutcome() {
	case pb.Outcome_OUTCOME_NOT_APPLIED:
		e.Outcome = NotApplied
	case pb.Outcome_OUTCOME_APPLIED:
		e.Outcome = Applied
	default:
		e.Outcome = Unknown
	}
}

// errorFromStatus converts the error of a gRPC call. A status without details comes from the transport, not from a
// node, so its outcome is unknown.
func errorFromStatus(err error) *Error {
	grpcStatus := status.Convert(err)
	failure := &Error{Code: grpcStatus.Code(), Message: grpcStatus.Message(), Outcome: Unknown}
	for _, detail := range grpcStatus.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			failure.Reason, failure.Metadata = Reason(detail.Reason), detail.Metadata
		case *errdetails.RetryInfo:
			failure.RetryAfter = detail.RetryDelay.AsDuration()
		case *pb.ErrorDetail:
			failure.setDetail(detail)
		}
	}
	if failure.Reason != "" {
		return failure
	}
	// Only the text tells the HTTP status of a proxy, which has not passed the request on.
	switch _, httpStatus, _ := strings.Cut(failure.Message, "HTTP status code received from server: "); {
	case strings.HasPrefix(httpStatus, "404"): // it has no route at the moment
		return unavailable("%s", failure.Message)
	case strings.HasPrefix(httpStatus, "413"):
		return &Error{Reason: ErrMessageTooLarge, Code: codes.ResourceExhausted, Outcome: NotApplied, Message: failure.Message}
	}
	switch failure.Code {
	case codes.Unavailable, codes.Canceled, codes.Internal, codes.Unknown:
		failure.Reason, failure.Code, failure.Retriable = ErrUnavailable, codes.Unavailable, true
	case codes.DeadlineExceeded:
		failure.Reason, failure.Retriable = ErrDeadlineExceeded, true
	case codes.ResourceExhausted: // only the text tells a large message from too many calls
		if failure.Reason = ErrMessageTooLarge; !strings.Contains(failure.Message, "larger than max") {
			failure.Reason, failure.Retriable = ErrOverloaded, true
		}
	default:
		failure.Reason = Reason(code.Code(failure.Code).String())
	}
	return failure
}

// contextError returns the error of a request whose context has ended. It quotes the errors of earlier attempts.
func contextError(ctx context.Context, outcome Outcome, earlier ...*Error) *Error {
	cause := cmp.Or(ctx.Err(), context.DeadlineExceeded) // gRPC can notice a deadline before the context does
	failure := &Error{Reason: ErrCancelled, Code: codes.Canceled, Outcome: outcome, Message: cause.Error(), cause: cause}
	if errors.Is(cause, context.DeadlineExceeded) {
		failure.Reason, failure.Code, failure.Retriable = ErrDeadlineExceeded, codes.DeadlineExceeded, true
	}
	for _, attempt := range earlier {
		if quoted := fmt.Sprintf("; after %s: %s", string(attempt.Reason), attempt.Message); !strings.Contains(failure.Message, quoted) {
			failure.Message += quoted
		}
		failure.Metadata = map[string]string{"last_reason": string(attempt.Reason)}
	}
	return failure
}

func closedError(what string, outcome Outcome) *Error {
	return &Error{Reason: ErrCancelled, Code: codes.Canceled, Outcome: outcome, Message: "the " + what + " is closed"}
}

func unavailable(format string, values ...any) *Error {
	message := fmt.Sprintf(format, values...)
	return &Error{Reason: ErrUnavailable, Code: codes.Unavailable, Outcome: NotApplied, Retriable: true, Message: message}
}

func invalidArgument(field, format string, values ...any) *Error {
	message := field + ": " + fmt.Sprintf(format, values...)
	return &Error{Reason: ErrInvalidArgument, Code: codes.InvalidArgument, Outcome: NotApplied, Field: field, Message: message}
}

func isRetriable(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Retriable
}
