package raftmq

import (
	"errors"
	"strings"
	"testing"
)

func TestFailureLogCountsEveryRecordInBoundedMemory(t *testing.T) {
	var log failureLog
	var added []*standingFailure
	for range 10_000 {
		added = append(added, log.add(unavailable("no node answers")))
	}
	log.add(&Error{Reason: ErrDeadlineExceeded, Outcome: Unknown})
	if len(log.standing) != maxDistinctFailures+1 {
		t.Errorf("%d errors are kept", len(log.standing))
	}
	summary, _ := errors.AsType[*Error](log.report("bills"))
	if summary.Reason != ErrUnavailable || summary.Outcome != Unknown || !strings.HasPrefix(summary.Message, "10001 records") {
		t.Errorf("got %v", summary)
	}
	for _, failure := range added {
		log.take(failure)
	}
	if errs := log.clear(); len(errs) != 1 || !errors.Is(errs[0], ErrDeadlineExceeded) {
		t.Errorf("got %v", errs)
	}
}
