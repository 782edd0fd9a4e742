package raftmq

import (
	"fmt"
	"slices"
)

// maxDistinctFailures is how many errors a producer keeps apart. Beyond it, a failure is counted with an earlier one
// of the same reason and outcome, so the memory stays bounded.
const maxDistinctFailures = 100

// standingFailure is an error, and the number of its records whose results the application has not taken.
type standingFailure struct {
	err     *Error
	records int
}

// failureLog holds a producer's standing failures, oldest first. The producer's mutex guards it.
type failureLog struct {
	standing []*standingFailure
}

// add notes a failed record, and returns the argument for take.
func (f *failureLog) add(err *Error) *standingFailure {
	isFull := len(f.standing) >= maxDistinctFailures
	for _, failure := range slices.Backward(f.standing) {
		if failure.err == err || isFull && failure.err.Reason == err.Reason && failure.err.Outcome == err.Outcome {
			failure.records++
			return failure
		}
	}
	failure := &standingFailure{err: err, records: 1}
	f.standing = append(f.standing, failure)
	return failure
}

// take withdraws one record. It has no effect on the log if the failure has been cleared.
func (f *failureLog) take(failure *standingFailure) {
	if failure.records--; failure.records == 0 {
		f.standing = slices.DeleteFunc(f.standing, func(other *standingFailure) bool { return other == failure })
	}
}

func (f *failureLog) clear() []error {
	var errs []error
	for _, failure := range f.standing {
		errs = append(errs, failure.err)
	}
	f.standing = nil
	return errs
}

// report returns the error of a flush, or nil. It has the oldest failure's reason, and the outcome that all share.
func (f *failureLog) report(topic string) error {
	if len(f.standing) == 0 {
		return nil
	}
	summary, records := *f.standing[0].err, 0
	for _, failure := range f.standing {
		records += failure.records
		if failure.err.Outcome != summary.Outcome {
			summary.Outcome = Unknown
		}
	}
	subject := fmt.Sprintf("%d records for the topic %s have", records, topic)
	if records == 1 {
		subject = fmt.Sprintf("1 record for the topic %s has", topic)
	}
	summary.Message = fmt.Sprintf("%s failed; to clear a failure, wait for its Delivery or call ClearFailures; the first error: %s", subject, summary.Message)
	return &summary
}
