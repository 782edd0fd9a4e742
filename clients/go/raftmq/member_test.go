package raftmq

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestHeartbeatsReportHowLongTheHandlerHasBeenRunning(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := &member{running: t.Context()}
		m.join()
		expect := func(want time.Duration) {
			if _, request := m.nextHeartbeat(); request.ProcessingTime.AsDuration() != want {
				t.Errorf("got %v, want %v", request.ProcessingTime.AsDuration(), want)
			}
		}
		_ = m.callHandler(t.Context(), func(context.Context, []*Message) error {
			time.Sleep(time.Hour) // in virtual time
			expect(time.Hour)
			return nil
		}, nil)
		time.Sleep(time.Minute)
		expect(0)
	})
}
