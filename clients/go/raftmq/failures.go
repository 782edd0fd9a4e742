package raftmq

import "cmp"

// failureLog decides which error a flush returns. A producer cannot tell whose record has failed, so every flush gets
// the error until it has been reported and a later record has been stored. The producer's mutex guards it.
type failureLog struct {
	count      int   // of the batches that have failed
	latest     error // of the last of them
	standing   error // what a flush that begins now must return
	isReported bool  // a flush has returned the standing error
	reports    int
}

// failureMark is the state of a failureLog when a flush began.
type failureMark struct {
	count       int
	standing    error
	wasReported bool
}

func (f *failureLog) noteFailure(err error) {
	f.count++
	f.latest = err
	if f.standing == nil || f.isReported {
		f.standing, f.isReported = err, false
	}
}

// noteSuccess withdraws the standing error, if that was reported before the stored batch was begun. The argument is
// the value of reports at that time.
func (f *failureLog) noteSuccess(reports int) {
	if f.isReported && reports == f.reports {
		f.standing, f.isReported = nil, false
	}
}

func (f *failureLog) mark(onlyUnreported bool) failureMark {
	if onlyUnreported && f.isReported {
		return failureMark{count: f.count}
	}
	return failureMark{count: f.count, standing: f.standing, wasReported: f.isReported}
}

// report returns the error for a flush that began at the mark. An error that was already reported then no longer
// counts if a later record has been stored meanwhile.
func (f *failureLog) report(mark failureMark) error {
	var err error
	if f.count > mark.count {
		err = cmp.Or(f.standing, f.latest)
	} else if mark.standing != nil && (!mark.wasReported || f.standing != nil) {
		err = mark.standing
	}
	if err != nil && f.standing != nil && !f.isReported {
		f.isReported = true
		f.reports++
	}
	return err
}
