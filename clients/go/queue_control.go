package raftcoord

import (
	"context"
	"time"
)

// QueueStatus is the state of a queue. A time is 0 if it does not apply. Queue.Parked counts the parked items.
type QueueStatus struct {
	Exists                  bool // false for a queue without items, consumers or options
	Ready, Delayed, Claimed int
	IdleConsumers           int `json:"idle_consumers"` // the calls that are waiting for an item
	Paused                  bool
	// Stalled means that workers hold claims, but have acknowledged nothing for a minute while items are
	// ready, or for 15 minutes while none is. A longer time limit replaces these times. It is also true
	// if several items have failed, and none has succeeded for a minute.
	Stalled       bool
	OldestReadyMs int64 `json:"oldest_ready_ms"`
	OldestClaimMs int64 `json:"oldest_claim_ms"`
	UnfinishedMs  int64 `json:"unfinished_ms"` // how long workers have taken items without acknowledging any
	TimeLimitMs   int64 `json:"time_limit_ms"`
}

// WaitingItem is a ready, delayed or parked item.
type WaitingItem struct {
	Item
	ID               string // a position for ByID; unlike a job id, it changes when the item becomes ready
	Priority         int
	DeduplicationKey string `json:"deduplication_key"`
	DueInMs          int64  `json:"due_in_ms"`     // 0 for a ready or parked item
	ExpiresInMs      *int64 `json:"expires_in_ms"` // nil without a TTL
}

// ClaimedItem is an item that a worker is processing.
type ClaimedItem struct {
	Item
	FencingToken     int64  `json:"fencing_token"` // for TakeBack
	Worker           string // the name of the worker's client
	Priority         int
	DeduplicationKey string `json:"deduplication_key"`
	AgeMs            *int64 `json:"age_ms"`       // accurate to a second or 3 %; nil if unknown
	TimeLeftMs       *int64 `json:"time_left_ms"` // nil without a time limit
}

// A Selector names one waiting item, for Cancel and Reschedule.
type Selector struct{ field, value string }

// ByKey selects the first waiting item that was put with this deduplication key.
func ByKey(key string) Selector { return Selector{"deduplication_key", key} }

// ByID selects the item with this job id, or with this WaitingItem.ID.
func ByID(id string) Selector { return Selector{"id", id} }

// OnlyDelayed makes Items skip the ready and parked items.
func OnlyDelayed() Option { return func(o object) { o["delayed"] = true } }

// Status returns the queue's counts and ages, and whether it is paused or stalled.
func (q *Queue) Status(ctx context.Context) (QueueStatus, error) {
	var status QueueStatus
	err := q.client.read(ctx, "queue/status", object{"name": q.name}, &status)
	return status, err
}

// Items calls visit for the ready items in delivery order, and then for the delayed and the parked items,
// until visit returns an error. An item that moves during the listing may be missing. It accepts OnlyDelayed
// and WithGroup.
func (q *Queue) Items(ctx context.Context, visit func(WaitingItem) error, options ...Option) error {
	return visitPages[string](ctx, q.client, "queue/items", apply(object{"name": q.name}, options), visit)
}

// Claimed returns the items that workers are processing, oldest claim first.
func (q *Queue) Claimed(ctx context.Context) ([]ClaimedItem, error) {
	return listClaims[ClaimedItem](ctx, q)
}

func listClaims[T any](ctx context.Context, q *Queue) ([]T, error) {
	var items []T
	err := visitPages[int64](ctx, q.client, "queue/claimed", object{"name": q.name}, func(item T) error {
		items = append(items, item)
		return nil
	})
	if err != nil {
		return nil, err
	}
	return items, nil
}

func visitPages[Cursor, T any](ctx context.Context, c *Client, route string, body object, visit func(T) error) error {
	for {
		var page struct {
			Items     []T
			NextAfter *Cursor `json:"next_after"`
		}
		if err := c.read(ctx, route, body, &page); err != nil {
			return err
		}
		for _, item := range page.Items {
			if err := visit(item); err != nil {
				return err
			}
		}
		if page.NextAfter == nil {
			return nil
		}
		body["after"] = *page.NextAfter
	}
}

// SetTimeLimit limits how long later claims of all clients may last; 0 removes the limit. When it passes, the
// delivery fails with the cause "timed_out", and the job's calls fail with ErrLeaseLost.
func (q *Queue) SetTimeLimit(ctx context.Context, limit time.Duration) error {
	return q.client.write(ctx, "queue/configure", object{"name": q.name, "time_limit_ms": toMs(limit)}, nil)
}

// Extend lets the job run for at least limit from now; 0 uses the queue's time limit. It fails with
// ErrLeaseLost if the job has already timed out or was taken back.
func (j *Job) Extend(ctx context.Context, limit time.Duration) error {
	body := object{"lease": j.id}
	if limit != 0 {
		body["time_limit_ms"] = toMs(limit)
	}
	return j.write(ctx, "claim/extend", body, nil)
}

// TakeBack ends any worker's claim as a failed delivery, with the cause "taken_back". It returns false if the
// claim had already ended. It accepts WithDelay.
func (q *Queue) TakeBack(ctx context.Context, fencingToken int64, options ...Option) (bool, error) {
	return q.change(ctx, "queue/take-back", apply(object{"fencing_token": fencingToken}, options), "taken_back")
}

// Cancel removes one waiting item. It returns false if it is too late: no such item is waiting.
func (q *Queue) Cancel(ctx context.Context, item Selector) (bool, error) {
	return q.change(ctx, "queue/cancel", object{item.field: item.value}, "cancelled")
}

// Reschedule makes one waiting item join the tail of the queue after delay. It keeps its job id, but gets
// a new WaitingItem.ID. It returns false if it is too late: no such item is waiting.
func (q *Queue) Reschedule(ctx context.Context, item Selector, delay time.Duration) (bool, error) {
	return q.change(ctx, "queue/reschedule", object{item.field: item.value, "delay_ms": toMs(delay)}, "rescheduled")
}

// Pause stops deliveries; puts and running jobs continue. It returns false if the queue was already paused.
func (q *Queue) Pause(ctx context.Context) (bool, error) {
	return q.change(ctx, "queue/pause", object{}, "changed")
}

// Resume starts deliveries again. It returns false if the queue was not paused.
func (q *Queue) Resume(ctx context.Context) (bool, error) {
	return q.change(ctx, "queue/resume", object{}, "changed")
}

// change makes a write to the queue, and returns a boolean field of the response.
func (q *Queue) change(ctx context.Context, route string, body object, field string) (bool, error) {
	var result object
	body["name"] = q.name
	err := q.client.write(ctx, route, body, &result)
	return err == nil && result[field] == true, err
}
