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
