package raftcoord

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

// withDeadLetters returns a client for the queues that tests/support/with_gateway.py configures.
func withDeadLetters(client *Client) *Client {
	config := client.config
	config.Namespace = "dead letters"
	return must(New(config))
}

func TestWorkSnoozesAndRejectsAndTheGroupIsRequeued(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	client = withDeadLetters(client)
	queue, dead := NewQueue(client, "own", longTTL), NewQueue(client, "own-dead")
	succeeds(t, queue.Put(ctx, 1, WithGroup("anna")))
	var deliveries []int
	succeeds(t, queue.Work(ctx, func(_ context.Context, job *Job) error {
		if deliveries = append(deliveries, job.Deliveries); len(deliveries) < 3 {
			return job.Snooze(time.Millisecond)
		}
		stop()
		return job.Reject("gone")
	}))
	equal(t, deliveries, []int{1, 1, 1})
	ctx = background
	failure := waitingItems(ctx, t, dead, WithGroup("anna"))[0].LastFailure
	equal(t, []string{failure.Cause, failure.Message}, []string{"rejected", "gone"})
	equal(t, []int{must(queue.RequeueGroup(ctx, "ben")), must(queue.RequeueGroup(ctx, "anna"))}, []int{0, 1})

	job := must(queue.Claim(ctx))
	equal(t, must(queue.Skip(ctx, "anna")), true)
	equal(t, errors.Is(job.Snooze(0), ErrLeaseLost) && errors.Is(job.Err(), ErrLeaseLost), true)
	equal(t, must(dead.ClearGroup(ctx, "anna")), 1)
}

func TestASharedDeadLetterQueueNeedsForce(t *testing.T) {
	ctx, client := setup(t)
	client = withDeadLetters(client)
	first, second := NewQueue(client, "first", longTTL), NewQueue(client, "second", longTTL)
	succeeds(t, second.Put(ctx, 1, WithGroup("anna")))
	succeeds(t, must(second.Claim(ctx)).Reject(""))
	failsWith(t, errorOf(first.RequeueGroup(ctx, "anna")), ErrConflict)
	equal(t, must(first.RequeueGroup(ctx, "anna", Force())), 1)
}

func TestWorkNacksAJobWhoseRefusedRejectWasIgnored(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, 1))
	succeeds(t, queue.Work(ctx, func(_ context.Context, job *Job) error {
		failsWith(t, job.Reject("gone"), ErrConflict)
		succeeds(t, job.Err())
		if job.Deliveries == 1 {
			return nil
		}
		equal(t, strings.Contains(job.LastFailure.Message, "no dead-letter queue"), true)
		stop()
		return job.Snooze(time.Hour)
	}))
	equal(t, must(queue.Status(background)).Delayed, 1)
}

func TestABlockerIsSkippedOnce(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	for value := range [3]int{} {
		succeeds(t, queue.Put(ctx, value, WithGroup("anna")))
	}
	succeeds(t, must(queue.Claim(ctx)).Snooze(time.Hour))
	blocker := OnlyBlocker(must(queue.Groups(ctx, 1))[0].BlockerID)
	failsWith(t, errorOf(queue.Skip(ctx, "anna", blocker)), ErrConflict)
	for _, want := range []bool{true, false} {
		equal(t, must(queue.Skip(ctx, "anna", blocker, OrDrop())), want)
		if want {
			succeeds(t, must(queue.Claim(ctx)).Snooze(time.Hour))
		}
	}
	equal(t, must(queue.Size(ctx)), 2)
}

func TestClearGroupTakesOneGroupAndSurvivesALostResponse(t *testing.T) {
	ctx, client := setup(t)
	var first sync.Once
	lossy := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		response, err := send()
		if route == "queue/clear-group" {
			first.Do(func() { response, err = lose(response, err) })
		}
		return response, err
	})
	queue := NewQueue(lossy, "q")
	must(client.Txn().Put("q", 1, WithGroup("anna")).Put("q", 2, WithGroup("anna")).Put("q", 3).Commit(ctx))
	equal(t, len(waitingItems(ctx, t, queue, WithGroup("anna"))), 2)
	equal(t, must(queue.ClearGroup(ctx, "anna")), 2)

	none := (&Job{}).Group()
	failsWith(t, errorOf(queue.ClearGroup(ctx, none)), ErrBadRequest)
	failsWith(t, errorOf(queue.RequeueGroup(ctx, none)), ErrBadRequest)
	failsWith(t, errorOf(queue.Skip(ctx, none, OrDrop())), ErrBadRequest)
	failsWith(t, queue.Items(ctx, func(WaitingItem) error { return errStop }, WithGroup(none)), ErrBadRequest)
	equal(t, must(queue.Size(ctx)), 1)
}
