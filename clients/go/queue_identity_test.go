package raftcoord

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

func TestAJobKeepsItsIdentity(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	succeeds(t, queue.Put(ctx, 1, WithDeduplication("order-7", 0), WithGroup("anna")))
	first := must(queue.Claim(ctx))
	id, enqueuedAt := must(first.ID()), must(first.EnqueuedAt())
	identity := Identity{id, enqueuedAt.UnixMilli()}
	equal(t, time.Since(enqueuedAt).Abs() < time.Hour, true)
	equal(t, must(queue.ClaimedJobs(ctx))[0].Identity, identity)
	succeeds(t, first.Nack(WithDelay(time.Hour)))

	var listed []Identity
	succeeds(t, queue.Jobs(ctx, func(job WaitingJob) error {
		listed = append(listed, job.Identity)
		return nil
	}))
	equal(t, listed, []Identity{identity})
	equal(t, must(queue.Reschedule(ctx, ByID(id), 0)), true)
	second := must(queue.Claim(ctx))
	equal(t, []any{must(second.ID()), must(second.EnqueuedAt()), must(second.Key())}, []any{id, enqueuedAt, "order-7"})
	equal(t, must(queue.Skip(ctx, "anna", OnlyBlocker(id), OrDrop())), true)
	equal(t, must(queue.Cancel(ctx, ByID(id))), false)
}

func TestWorkStopsIfItsHandlerNeedsAMissingID(t *testing.T) {
	ctx, client := setup(t)
	beforeUpgrade := withFault(client, func(route string, _ *http.Request, send sender) (*http.Response, error) {
		response, err := send()
		if err == nil && route == "queue/claim" {
			var claim map[string]json.RawMessage
			err = json.NewDecoder(response.Body).Decode(&claim)
			response.Body.Close()
			delete(claim, "job_id")
			response.Body = io.NopCloser(bytes.NewReader(must(json.Marshal(claim))))
		}
		return response, err
	})
	queue := NewQueue(beforeUpgrade, "q", longTTL)
	succeeds(t, queue.Put(ctx, 1))
	err := queue.Work(ctx, func(_ context.Context, job *Job) error {
		return fmt.Errorf("not wrapped: %v", errorOf(job.ID()))
	})
	failsWith(t, err, ErrUpgradeNeeded)
	equal(t, strings.Contains(err.Error(), "`raftcoord upgrade`"), true)
	equal(t, waitingItems(ctx, t, queue)[0].Deliveries, 0)
	failsWith(t, errorOf((&Job{}).Key()), ErrUpgradeNeeded)
}
