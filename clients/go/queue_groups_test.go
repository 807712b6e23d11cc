package raftcoord

import (
	"testing"
	"time"
)

// Released programs may write these structs without field names, so a new field would break their build.
var (
	_ = Job{Item{nil, nil, 0, nil}, nil}
	_ = WaitingItem{Item{}, "", 0, "", 0, nil}
	_ = ClaimedItem{Item{}, 0, "", 0, "", nil, nil}
	_ = QueueStatus{false, 0, 0, 0, 0, false, false, 0, 0, 0, 0}
)

func TestAGroupIsDeliveredInOrderUpToItsLimit(t *testing.T) {
	ctx, client := setup(t)
	queue, group := NewQueue(client, "q", longTTL), WithGroup("order-7")
	succeeds(t, queue.Put(ctx, 1, group))
	must(client.Txn().Put("q", 2, group).Put("q", 3, group).Commit(ctx))
	first := must(queue.Claim(ctx))
	equal(t, []any{first.Value, first.Group()}, []any{Value("1"), "order-7"})
	failsWith(t, errorOf(queue.TryClaim(ctx)), ErrEmpty)
	equal(t, []int{must(queue.Parked(ctx)), must(queue.Size(ctx))}, []int{2, 2})
	equal(t, must(queue.Groups(ctx, 10)), []ItemGroup{{Name: "order-7", Parked: 2, Active: 1}})
	equal(t, waitingItems(ctx, t, queue)[0].Headers["raftcoord-group"], "order-7")

	succeeds(t, queue.SetGroupLimit(ctx, 2))
	second := must(queue.Claim(ctx))
	equal(t, second.Value, Value("2"))
	failsWith(t, errorOf(queue.TryClaim(ctx)), ErrEmpty)
	succeeds(t, queue.SetGroupLimit(ctx, 0))
	succeeds(t, must(queue.Claim(ctx)).Ack())
	equal(t, must(queue.Parked(ctx)), 0)
	succeeds(t, first.Ack())
	succeeds(t, second.Ack())
}

func TestOnlyWithGroupMakesAGroup(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	failsWith(t, queue.Put(ctx, 1, WithGroup("")), ErrBadRequest)
	succeeds(t, queue.Put(ctx, 1, WithGroup("order-7")))
	job := must(queue.Claim(ctx))
	succeeds(t, queue.Put(ctx, 2, WithHeaders(job.Headers)))
	next := must(queue.TryClaim(ctx))
	equal(t, []any{next.Group(), next.Headers, (&Job{}).Group()}, []any{"", job.Headers, ""})
	succeeds(t, job.Ack())
	succeeds(t, next.Ack())
}

func TestABlockedGroupNamesItsItem(t *testing.T) {
	ctx, client := setup(t)
	queue := NewQueue(client, "q", longTTL)
	for value := range [2]int{} {
		succeeds(t, queue.Put(ctx, value, WithGroup("order-7")))
	}
	for range [5]int{} {
		succeeds(t, must(queue.Claim(ctx)).Nack(WithDelay(0)))
	}
	job := must(queue.Claim(ctx))
	equal(t, must(queue.Groups(ctx, 1))[0].BlockingClaim.FencingToken, job.FencingToken)
	succeeds(t, job.Nack(WithDelay(time.Hour)))
	equal(t, must(queue.Cancel(ctx, ByID(must(queue.Groups(ctx, 1))[0].BlockingItem.ID))), true)
	equal(t, must(queue.Status(ctx)).Ready, 1)
}
