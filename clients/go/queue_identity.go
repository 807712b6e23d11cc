package raftcoord

import (
	"context"
	"time"
)

// Identity is the part of a listed job that never changes. A job that was put before cluster version 11 has
// no time, and no id until its next claim.
type Identity struct {
	JobID        string `json:"job_id"`         // equals Job.ID; for ByID and OnlyBlocker
	EnqueuedAtMs int64  `json:"enqueued_at_ms"` // in Unix milliseconds
}

// WaitingJob is a WaitingItem with its Identity.
type WaitingJob struct {
	WaitingItem
	Identity
}

// ClaimedJob is a ClaimedItem with its Identity.
type ClaimedJob struct {
	ClaimedItem
	Identity
}

// jobFields are the fields of a claim that Job returns through methods.
type jobFields struct {
	Identity
	Group            string
	DeduplicationKey string `json:"deduplication_key"`
}

// ID returns the job's id, to use as an idempotency key. It stays the same through retries, dead-lettering and
// requeueing, and no other job ever gets it. Below cluster version 11, it fails with ErrUpgradeNeeded.
func (j *Job) ID() (string, error) {
	fields, err := j.identified()
	return fields.JobID, err
}

// EnqueuedAt returns when the job was put, or the zero time if that was before cluster version 11. It fails
// like ID.
func (j *Job) EnqueuedAt() (time.Time, error) {
	fields, err := j.identified()
	if fields.EnqueuedAtMs == 0 {
		return time.Time{}, err
	}
	return time.UnixMilli(fields.EnqueuedAtMs), nil
}

// Key returns the job's deduplication key, or "" if it has none. It fails like ID.
func (j *Job) Key() (string, error) {
	fields, err := j.identified()
	return fields.DeduplicationKey, err
}

func (j *Job) identified() (jobFields, error) {
	if j.Lease == nil { // a handler's unit test may build its own Job
		return jobFields{}, noIdentity()
	}
	if j.job.JobID == "" {
		j.lacksID.Store(true)
		return jobFields{}, noIdentity()
	}
	return j.job, nil
}

func noIdentity() error {
	const message = "job ids need cluster version 11: upgrade the gateways, and run `raftcoord upgrade`"
	return &Error{Route: "queue/claim", Code: ErrUpgradeNeeded, Message: message}
}

// Jobs is like Items, and includes each job's Identity.
func (q *Queue) Jobs(ctx context.Context, visit func(WaitingJob) error, options ...Option) error {
	return visitPages[string](ctx, q.client, "queue/items", apply(object{"name": q.name}, options), visit)
}

// ClaimedJobs is like Claimed, and includes each job's Identity.
func (q *Queue) ClaimedJobs(ctx context.Context) ([]ClaimedJob, error) {
	return listClaims[ClaimedJob](ctx, q)
}
