package raftcoord

import "context"

// Txn is a transaction: up to 64 conditions and 64 changes, which apply together or not at all.
//
//	_, err := client.Txn().If("orders/7", 0).Set("orders/7", "accepted").Put("jobs", 7).Commit(ctx)
type Txn struct {
	client *Client
	lease  *Lease
	body   object
}

// TxnResult has the result of each change, in the order of the calls that added them.
type TxnResult struct {
	Set     []struct{ Revision int64 }
	Add     []Variable
	Delete  []struct{ Deleted bool }
	Put     []struct{ Enqueued bool }
	Publish []struct{ Offset int64 }
}

// Txn starts a transaction.
func (c *Client) Txn() *Txn { return &Txn{client: c, body: object{}} }

// Txn starts a transaction that applies only while the lease is held, and otherwise fails with ErrLeaseLost.
func (l *Lease) Txn() *Txn { return &Txn{client: l.client, lease: l, body: object{"lease": l.id}} }

func (t *Txn) with(list string, part object, options ...Option) *Txn {
	parts, _ := t.body[list].([]object)
	t.body[list] = append(parts, apply(part, options))
	return t
}

// If makes Commit fail with ErrConflict unless the variable has this revision; 0 means unset.
func (t *Txn) If(name string, revision int64) *Txn {
	return t.with("conditions", object{"name": name, "revision": revision})
}

// Set sets a variable.
func (t *Txn) Set(name string, value any, options ...Option) *Txn {
	return t.with("set", object{"name": name, "value": value}, options...)
}

// Add adds to a number.
func (t *Txn) Add(name string, delta int64, options ...Option) *Txn {
	return t.with("add", object{"name": name, "delta": delta}, options...)
}

// Delete unsets a variable.
func (t *Txn) Delete(name string) *Txn { return t.with("delete", object{"name": name}) }

// Put puts an item into a queue. If the queue is full, Commit fails with ErrFull.
func (t *Txn) Put(queue string, value any, options ...Option) *Txn {
	return t.with("put", object{"name": queue, "value": value}, options...)
}

// Publish publishes a message to a topic.
func (t *Txn) Publish(topic string, value any, options ...Option) *Txn {
	return t.with("publish", object{"name": topic, "value": value}, options...)
}

// Ack also acknowledges the job whose Txn method started this transaction. The changes then apply exactly
// once, even if the job is delivered more than once.
func (t *Txn) Ack() *Txn {
	t.body["ack"] = true
	return t
}

// Commit applies the transaction.
func (t *Txn) Commit(ctx context.Context) (TxnResult, error) {
	var result TxnResult
	if t.lease == nil {
		err := t.client.write(ctx, "transaction", t.body, &result)
		return result, err
	}
	commit := func() error { return t.lease.write(ctx, "transaction", t.body, &result) }
	if t.body["ack"] == true {
		commit = t.lease.ending(commit)
	}
	err := commit()
	return result, err
}
