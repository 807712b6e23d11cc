package raftcoord

import (
	"context"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

func waitingItems(ctx context.Context, t *testing.T, queue *Queue, options ...Option) (items []WaitingItem) {
	t.Helper()
	succeeds(t, queue.Items(ctx, func(item WaitingItem) error {
		items = append(items, item)
		return nil
	}, options...))
	return items
}

func TestStatusAndClaimed(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	equal(t, must(queue.Status(ctx)), QueueStatus{})
	succeeds(t, queue.SetTimeLimit(ctx, time.Hour))
	succeeds(t, queue.Put(ctx, 1, WithDeduplication("key", 0)))
	job := must(queue.Claim(ctx))
	status := must(queue.Status(ctx))
	equal(t, []any{status.Exists, status.Claimed, status.TimeLimitMs}, []any{true, 1, toMs(time.Hour)})

	succeeds(t, queue.SetTimeLimit(ctx, 2*time.Hour))
	for _, extension := range []struct{ given, exceeds time.Duration }{{0, time.Hour}, {3 * time.Hour, 2 * time.Hour}} {
		succeeds(t, job.Extend(ctx, extension.given))
		equal(t, *must(queue.Claimed(ctx))[0].TimeLeftMs > toMs(extension.exceeds), true)
	}
	claimed := must(queue.Claimed(ctx))[0]
	equal(t, []any{claimed.Item, claimed.FencingToken, claimed.Worker, claimed.DeduplicationKey, claimed.AgeMs != nil},
		[]any{job.Item, job.FencingToken, client.config.Name, "key", true})
	succeeds(t, job.Ack())
}

func TestListingsFollowTheirPages(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	for range [3]int{} { // a page ends after two
		succeeds(t, queue.Put(ctx, strings.Repeat("x", 600_000)))
	}
	equal(t, len(waitingItems(ctx, t, queue)), 3)
	failsWith(t, queue.Items(ctx, func(WaitingItem) error { return errStop }), errStop)
	for range [3]int{} {
		defer must(queue.Claim(ctx)).Ack()
	}
	equal(t, len(must(queue.Claimed(ctx))), 3)
}

func TestControlCallsKeepTheirResultsWhenResponsesAreLost(t *testing.T) {
	ctx, client := setup(t)
	var isLost sync.Map
	lossy := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		if _, wasLost := isLost.LoadOrStore(route, true); !wasLost && strings.HasPrefix(route, "queue/") {
			return lose(send())
		}
		return send()
	})
	queue := NewQueue(lossy, "q", longTTL)
	for _, key := range []string{"a", "b"} {
		succeeds(t, queue.Put(ctx, key, WithDeduplication(key, 0)))
	}
	first := ByID(waitingItems(ctx, t, queue)[0].ID)
	trueOnce := func(call func() (bool, error)) {
		t.Helper()
		equal(t, []bool{must(call()), must(call())}, []bool{true, false})
	}
	trueOnce(func() (bool, error) { return queue.Reschedule(ctx, first, time.Hour) })
	delayed := waitingItems(ctx, t, queue, OnlyDelayed())
	equal(t, []any{len(delayed), delayed[0].DeduplicationKey, delayed[0].DueInMs > 0}, []any{1, "a", true})
	trueOnce(func() (bool, error) { return queue.Cancel(ctx, ByKey("a")) })
	trueOnce(func() (bool, error) { return queue.Pause(ctx) })
	equal(t, must(queue.Status(ctx)).Paused, true)
	failsWith(t, errorOf(queue.TryClaim(ctx)), ErrEmpty)
	trueOnce(func() (bool, error) { return queue.Resume(ctx) })
	job := must(queue.Claim(ctx))
	trueOnce(func() (bool, error) { return queue.TakeBack(ctx, job.FencingToken) })
	failsWith(t, job.Ack(), ErrLeaseLost)
}

func TestWorkSurvivesClaimsThatAreTakenBack(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	refused := func(err error) error {
		t.Helper()
		failsWith(t, err, ErrLeaseLost)
		return err
	}
	endings := []func(context.Context, *Job) error{
		func(context.Context, *Job) error { return nil },
		func(context.Context, *Job) error { return errStop },
		func(_ context.Context, job *Job) error { return refused(job.Ack()) },
		func(_ context.Context, job *Job) error { return refused(job.Nack()) },
		func(ctx context.Context, job *Job) error {
			return refused(errorOf(job.Txn().Set("result", 1).Ack().Commit(ctx)))
		},
		func(ctx context.Context, job *Job) error {
			_ = refused(job.Extend(ctx, 0))
			<-ctx.Done()
			return refused(errorOf(job.Txn().Set("result", 1).Commit(ctx)))
		},
	}
	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, 1))
	succeeds(t, queue.Work(ctx, func(ctx context.Context, job *Job) error {
		if job.Deliveries > len(endings) {
			equal(t, job.LastFailure.Cause, "taken_back")
			stop()
			return nil
		}
		equal(t, must(queue.TakeBack(ctx, job.FencingToken, WithDelay(0))), true)
		return endings[job.Deliveries-1](ctx, job)
	}))
	succeeds(t, background.Err())
	equal(t, must(queue.Size(background)), 0)
	equal(t, must(client.Get(background, "result")).Revision, 0)
}

func TestARenewalCancelsTheHandlerOfAJobThatTimedOut(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	queue := NewQueue(client, "q", WithTTL(15*time.Second))
	succeeds(t, queue.SetTimeLimit(ctx, time.Millisecond))
	succeeds(t, queue.Put(ctx, 1))
	succeeds(t, queue.Work(ctx, func(ctx context.Context, job *Job) error {
		if job.Deliveries > 1 {
			equal(t, job.LastFailure.Cause, "timed_out")
			stop()
			return nil
		}
		succeeds(t, queue.SetTimeLimit(background, 0))
		<-ctx.Done()
		failsWith(t, job.Err(), ErrLeaseLost)
		return ctx.Err()
	}))
	succeeds(t, background.Err())
}
