package raftcoord

import (
	"context"
	"errors"
)

// Election elects one leader among Go, Python and TypeScript candidates, and publishes the leader's value.
type Election struct {
	client *Client
	name   string
	mutex  *Mutex
}

// Leadership is the lease of an elected leader. Lead until its context ends.
type Leadership struct{ *Lease }

// NewElection returns the election with this name. It accepts WithTTL.
func NewElection(client *Client, name string, options ...Option) *Election {
	return &Election{client, name, NewMutex(client, name, options...)}
}

// Campaign blocks until this client is the leader and has published value, such as its address. A nil value
// publishes the client's name.
func (e *Election) Campaign(ctx context.Context, value any) (*Leadership, error) {
	for {
		lease, err := e.mutex.Lock(ctx)
		if err != nil {
			return nil, err
		}
		leadership := &Leadership{lease}
		if err = leadership.Proclaim(ctx, value); err == nil {
			return leadership, nil
		}
		var releaseErr error
		isFinished := awaitCleanup(ctx, e.client.grace, func() { releaseErr = lease.Release() })
		if !errors.Is(err, ErrLeaseLost) && (!isTemporary(err) || ctx.Err() != nil) {
			var failure *Error
			if errors.As(err, &failure) {
				failure.MayHaveApplied = !isFinished || releaseErr != nil
			}
			return nil, err
		}
	}
}

// Leader returns the current leader's value, or nil if no leader has published one.
func (e *Election) Leader(ctx context.Context) (Value, error) {
	var leader struct{ Value *Value } // null leaves the pointer nil
	if err := e.client.read(ctx, "election/leader", object{"name": e.name}, &leader); leader.Value == nil {
		return nil, err
	}
	return *leader.Value, nil
}

// Observe is like Client.Watch for the leader's value, which is nil while there is no leader.
func (e *Election) Observe(ctx context.Context, changed func(Value) error) error {
	return e.client.Watch(ctx, e.name, func(variable Variable) error {
		if variable.Revision == 0 {
			return changed(nil)
		}
		return changed(variable.Value)
	})
}

// Proclaim publishes a new value without another election.
func (l *Leadership) Proclaim(ctx context.Context, value any) error {
	if value == nil {
		value = l.client.config.Name
	}
	return l.write(ctx, "election/announce", object{"lease": l.id, "value": value}, nil)
}

// Resign deletes the value and lets the next candidate take over. It is the same as Release.
func (l *Leadership) Resign() error { return l.Release() }
