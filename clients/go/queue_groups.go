package raftcoord

import "context"

// ItemGroup is a group with parked items, which wait for earlier items of their group.
//
// A group is blocked if all its active items keep failing or hang. BlockingClaim then names one of them if a
// worker holds it, and otherwise BlockingItem does. Both are nil for any other group.
type ItemGroup struct {
	Name          string
	Parked        int
	Active        int          // the items that are ready, claimed or waiting for a retry
	BlockingItem  *WaitingItem `json:"blocking_item"`
	BlockingClaim *ClaimedItem `json:"blocking_claim"`
	BlockerID     string       `json:"blocker_id"` // for OnlyBlocker; retries and snoozes keep it
}

// SetGroupLimit sets how many items of each group may be ready, claimed or waiting for a retry. The default, 1,
// keeps each group in order, and 0 releases all parked items. It needs cluster version 9.
func (q *Queue) SetGroupLimit(ctx context.Context, limit int) error {
	return q.client.write(ctx, "queue/configure", object{"name": q.name, "group_limit": limit}, nil)
}

// Parked counts the items that wait for earlier items of their group. Size includes them, and Status does not.
func (q *Queue) Parked(ctx context.Context) (int, error) {
	var result struct{ Parked int }
	err := q.client.read(ctx, "queue/status", object{"name": q.name}, &result)
	return result.Parked, err
}

// Groups returns up to count groups that have parked items: blocked groups first, then the largest. The count
// is at most 1,000.
func (q *Queue) Groups(ctx context.Context, count int) ([]ItemGroup, error) {
	var result struct{ Groups []ItemGroup }
	err := q.client.read(ctx, "queue/groups", object{"name": q.name, "count": count}, &result)
	return result.Groups, err
}

// OnlyBlocker makes Skip skip only the item with this ItemGroup.BlockerID or job id, so that it is safe to repeat.
func OnlyBlocker(id string) Option { return func(o object) { o["blocker_id"] = id } }

// OrDrop lets Skip delete the item if the queue has no dead-letter queue.
func OrDrop() Option { return func(o object) { o["drop"] = true } }

// Force lets RequeueGroup take the group's dead letters of all queues that share the dead-letter queue.
func Force() Option { return func(o object) { o["force"] = true } }

// Skip dead-letters the item that holds up a group: one that has failed or snoozed, or else the group's oldest
// claim. It returns false if there is none, and fails with ErrConflict if the queue has no dead-letter queue.
// It accepts OnlyBlocker and OrDrop, and needs cluster version 10.
func (q *Queue) Skip(ctx context.Context, group string, options ...Option) (bool, error) {
	var result struct{ Skipped bool }
	err := q.changeGroup(ctx, "queue/skip", group, options, &result)
	return result.Skipped, err
}

// ClearGroup deletes a group's waiting items, and returns how many. Its running jobs finish, but are not
// retried. Its dead letters stay: clear the group in the dead-letter queue too. It needs cluster version 10.
func (q *Queue) ClearGroup(ctx context.Context, group string) (int, error) {
	var result struct{ Cleared int }
	err := q.changeGroup(ctx, "queue/clear-group", group, nil, &result)
	return result.Cleared, err
}

// RequeueGroup moves a group's dead letters back to this queue, and returns how many. It fails with ErrConflict
// if another queue shares the dead-letter queue. After ErrFull, call it again to move the rest. It accepts
// Force, and needs cluster version 10.
func (q *Queue) RequeueGroup(ctx context.Context, group string, options ...Option) (int, error) {
	var result struct{ Requeued int }
	err := q.changeGroup(ctx, "queue/requeue-group", group, options, &result)
	return result.Requeued, err
}

// changeGroup uses an idempotency key, because a write of several steps cannot be numbered.
func (q *Queue) changeGroup(ctx context.Context, route, group string, options []Option, out any) error {
	body := apply(object{"name": q.name, "group": group}, options)
	return q.client.call(ctx, &request{route: route, body: body, key: randomID()}, out)
}
