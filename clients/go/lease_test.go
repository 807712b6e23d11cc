package raftcoord

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"
	"time"
)

var longTTL = WithTTL(time.Minute)

func TestMutex(t *testing.T) {
	ctx, client := setup(t)
	mutex := NewMutex(client, "m", longTTL)
	waitCtx, cancel := context.WithCancel(ctx)
	first := must(mutex.Lock(waitCtx))
	cancel()
	succeeds(t, first.Err())
	failsWith(t, errorOf(mutex.TryLock(ctx)), ErrHeld)
	must(first.Txn().Set("v", 1).Commit(ctx))
	succeeds(t, first.Release())
	succeeds(t, first.Release())
	failsWith(t, first.Context().Err(), context.Canceled)
	equal(t, errors.Is(errorOf(first.Txn().Set("v", 2).Commit(ctx)), ErrLeaseLost), true)
	for _, reader := range []*Lease{must(mutex.RLock(ctx)), must(mutex.RLock(ctx))} {
		equal(t, reader.FencingToken > first.FencingToken, true)
		failsWith(t, errorOf(mutex.TryLock(ctx)), ErrHeld)
		succeeds(t, reader.Release())
	}
}

func TestSemaphore(t *testing.T) {
	ctx, client := setup(t)
	semaphore := NewSemaphore(client, "s", 2, longTTL)
	defer must(semaphore.Acquire(ctx)).Release()
	defer must(semaphore.TryAcquire(ctx)).Release()
	failsWith(t, errorOf(semaphore.TryAcquire(ctx)), ErrHeld)
	failsWith(t, errorOf(NewSemaphore(client, "s", 3).Acquire(ctx)), ErrConflict)
}

func TestALeaseCountsFromTheSendingOfItsRequest(t *testing.T) {
	ctx, client := setup(t)
	var sentAt time.Time
	slow := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if route != "lock/acquire" {
			return send()
		}
		sentAt = time.Now()
		time.Sleep(2 * time.Second) // more than the tenth that the holder gets to stop
		return respond(200, `{"lease": "x", "fencing_token": 1, "valid_ms": 10000}`)
	})
	lease := must(NewMutex(slow, "m", WithTTL(time.Second)).Lock(ctx))
	defer lease.end(context.Canceled)
	equal(t, lease.deadline.Before(sentAt.Add(10*time.Second)), true)
}

func TestAGrantThatExpiredInTransitIsAcquiredAgain(t *testing.T) {
	ctx, client := setup(t)
	var rival atomic.Int64
	slow := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		response, err := send()
		if route == "lock/acquire" && rival.Load() == 0 {
			lease := must(NewMutex(client, "m").Lock(ctx)) // waits until the first grant has expired
			rival.Store(lease.FencingToken)
			lease.Release()
		}
		return response, err
	})
	lease := must(NewMutex(slow, "m", WithTTL(2*time.Second)).Lock(ctx))
	defer lease.Release()
	equal(t, lease.FencingToken > rival.Load(), true)
}

func TestALeaseNoticesItsExpiryBeforeTheTimerFires(t *testing.T) {
	expired := func() *Lease {
		lease := &Lease{deadline: time.Now()}
		lease.ctx, lease.cancel = context.WithCancel(context.Background())
		return lease
	}
	failsWith(t, expired().Err(), ErrLeaseLost)
	failsWith(t, expired().Context().Err(), context.Canceled)
	select {
	case <-expired().Done():
	default:
		t.Fatal("Done is still open")
	}
}

func TestElection(t *testing.T) {
	ctx, client := setup(t)
	election := NewElection(client, "e", longTTL)
	equal(t, must(election.Leader(ctx)), nil)
	leadership := must(election.Campaign(ctx, nil))
	name := Value(fmt.Sprintf("%q", client.config.Name))
	equal(t, must(election.Leader(ctx)), name)
	var seen []Value
	failsWith(t, election.Observe(ctx, func(value Value) error {
		switch seen = append(seen, value); len(seen) {
		case 1:
			return leadership.Proclaim(ctx, 2)
		case 2:
			return leadership.Resign()
		}
		return errStop
	}), errStop)
	equal(t, seen, []Value{name, Value("2"), nil})
}

func TestAServiceRegistersAgainAfterLosingItsLease(t *testing.T) {
	ctx, client := setup(t)
	var isCutOff atomic.Bool
	lossy := withFault(client, func(_ string, r *http.Request, send sender) (*http.Response, error) {
		if isCutOff.Load() {
			return respond(502, "Bad Gateway")
		}
		return send()
	})
	registration := must(NewService(lossy, "web").Register(ctx, "host:80", WithTTL(2*time.Second)))
	isCutOff.Store(true)
	failsWith(t, NewService(client, "web").Watch(ctx, func(addresses []Value) error {
		if len(addresses) == 0 {
			isCutOff.Store(false)
		} else if !isCutOff.Load() {
			equal(t, addresses, []Value{Value(`"host:80"`)})
			return errStop
		}
		return nil
	}), errStop)
	succeeds(t, registration.Leave())
	equal(t, must(NewService(client, "web").Addresses(ctx)), []Value{})
}
