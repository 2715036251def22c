package fulcrum

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestALimitedContextEndsWithItsTimeoutItsParentOrItsRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for cause, expected := range []error{context.DeadlineExceeded, context.Canceled, context.Canceled} {
			parent, cancelParent := context.WithCancel(t.Context())
			limited, release := (&Client{timeout: time.Second}).limit(parent)
			child, cancelChild := context.WithCancel(limited)
			defer cancelChild()
			if limited.Err() != nil {
				t.Fatal("a new context has ended")
			}

			[]func(){func() { time.Sleep(time.Second) }, cancelParent, release}[cause]()
			<-child.Done()
			if limited.Err() != expected || child.Err() != expected {
				t.Errorf("got %v and %v; want %v", limited.Err(), child.Err(), expected)
			}
		}
	})
}
