package raftcoord

import (
	"context"
	"errors"
	"log"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestQueue(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, "later", WithDelay(time.Hour)))
	for range [2]int{} {
		succeeds(t, queue.Put(ctx, "plain", WithDeduplication("key", 0)))
	}
	headers := map[string]string{"trace": "7"}
	succeeds(t, queue.Put(ctx, "urgent", WithPriority(1), WithHeaders(headers)))
	succeeds(t, must(queue.Claim(ctx)).Return())
	job := must(queue.Claim(ctx))
	equal(t, job.Item, Item{Value: Value(`"urgent"`), Headers: headers, Deliveries: 1})
	succeeds(t, job.Ack())
	succeeds(t, must(queue.TryClaim(ctx)).Nack(WithDelay(time.Hour)))
	failsWith(t, errorOf(queue.TryClaim(ctx)), ErrEmpty)
	equal(t, must(queue.Size(ctx)), 2)
}

func TestWorkNacksWithTheReasonAndThenAcks(t *testing.T) {
	background, client := setup(t)
	for _, omitReasons := range []bool{false, true} {
		ctx, stop := context.WithCancel(background)
		defer stop()
		queue := NewQueue(client, "q", longTTL)
		queue.OmitReasons = omitReasons
		succeeds(t, queue.Put(ctx, 1))
		succeeds(t, queue.Work(ctx, func(_ context.Context, job *Job) error {
			if job.Deliveries == 1 {
				return errors.New("disk full" + strings.Repeat("é", 100_000))
			}
			equal(t, job.LastFailure != nil && strings.HasPrefix(job.LastFailure.Message, "disk full"), !omitReasons)
			stop()
			return nil
		}))
		equal(t, must(queue.Size(background)), 0)
	}
}

func TestWorkLogsAndNacksAPanic(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	var logged strings.Builder
	client.config.Logger = log.New(&logged, "", 0)
	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, 1))
	var reasons []string
	succeeds(t, queue.Work(ctx, func(_ context.Context, job *Job) error {
		if job.LastFailure != nil {
			reasons = append(reasons, job.LastFailure.Message)
		}
		switch job.Deliveries {
		case 1:
			panic("broken")
		case 2:
			panic(nil)
		case 3:
			return (*os.PathError)(nil)
		}
		stop()
		return nil
	}))
	equal(t, len(reasons), 3)
	equal(t, []any{reasons[0], strings.HasPrefix(reasons[1], "panic: ")}, []any{"panic: broken", true})
	equal(t, strings.Contains(logged.String(), "queue_test.go"), true)
	equal(t, must(queue.Size(background)), 0)
}

func TestWorkDoesNotAckAJobThatItsHandlerFailedToRequeue(t *testing.T) {
	background, client := setup(t)
	for _, requeue := range []func(*Job) error{(*Job).Return, func(job *Job) error { return job.Nack() }} {
		ctx, stop := context.WithCancel(background)
		defer stop()
		lossy := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
			if route == "claim/ack" {
				t.Error("the job was acknowledged")
			} else if strings.HasPrefix(route, "claim/") {
				return respond(404, "Not Found")
			}
			return send()
		})
		queue := NewQueue(lossy, "q", longTTL)
		succeeds(t, queue.Put(ctx, 1))
		succeeds(t, queue.Work(ctx, func(_ context.Context, job *Job) error {
			equal(t, errors.Is(requeue(job), ErrUnavailable), true)
			stop()
			return nil
		}))
	}
}

func TestWorkReturnsAPermanentError(t *testing.T) {
	ctx, client := setup(t)
	failsWith(t, NewQueue(client, "").Work(ctx, nil), ErrBadRequest)
}

func TestAHandlerIsCancelledWhenItsClaimCannotBeRenewed(t *testing.T) {
	background, client := setup(t)
	ctx, stop := context.WithCancel(background)
	defer stop()
	lossy := withFault(client, func(route string, r *http.Request, send sender) (*http.Response, error) {
		if route == "lease/renew" {
			return hang(r)
		}
		return send()
	})
	queue := NewQueue(lossy, "q", WithTTL(3*time.Second))
	succeeds(t, queue.Put(ctx, 1))
	succeeds(t, queue.Work(ctx, func(ctx context.Context, job *Job) error {
		<-ctx.Done()
		failsWith(t, job.Err(), ErrLeaseLost)
		stop()
		return ctx.Err()
	}))
}

// The acknowledgement applies, so the next renewal fails. The commit must still get its lost response.
func TestARenewalDoesNotCancelTheCommitThatEndedItsClaim(t *testing.T) {
	ctx, client := setup(t)
	var first sync.Once
	refused := make(chan struct{}, 1)
	lossy := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		response, err := send()
		if route == "lease/renew" && err == nil && response.StatusCode == http.StatusGone {
			refused <- struct{}{}
		} else if route == "transaction" {
			first.Do(func() {
				<-refused
				response, err = lose(response, err)
			})
		}
		return response, err
	})
	queue := NewQueue(lossy, "q", WithTTL(15*time.Second))
	succeeds(t, queue.Put(ctx, 1))
	job := must(queue.Claim(ctx))
	equal(t, must(job.Txn().Add("done", 1).Ack().Commit(job.Context())).Add[0].Value.String(), "1")
}
