package raftmq

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestHTTPStatusOfAProxyHasItsOwnReason(t *testing.T) {
	const prefix = "unexpected HTTP status code received from server: "
	if got := errorFromStatus(status.Error(codes.Unimplemented, prefix+"404 (Not Found)")); !got.Retriable {
		t.Errorf("got %v", got)
	}
	if got := errorFromStatus(status.Error(codes.Unknown, prefix+"413 (Request Entity Too Large)")); got.Reason != ErrMessageTooLarge || got.Outcome != NotApplied {
		t.Errorf("got %v", got)
	}
}
