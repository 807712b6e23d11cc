package raftcoord

import (
	"context"
	"encoding/json"
	"errors"
	"strings"
)

// Value is a stored value as JSON text.
type Value []byte

// Decode is like json.Unmarshal, except that a number in an `any` becomes a json.Number and is not rounded.
func (v Value) Decode(target any) error {
	decoder := json.NewDecoder(strings.NewReader(v.String()))
	decoder.UseNumber()
	return decoder.Decode(target)
}

// String returns the JSON text.
func (v Value) String() string { return or(string(v), "null") }

// MarshalJSON lets a Value be written back unchanged.
func (v Value) MarshalJSON() ([]byte, error) { return []byte(v.String()), nil }

// UnmarshalJSON keeps a copy of the JSON text.
func (v *Value) UnmarshalJSON(data []byte) error {
	*v = append(Value(nil), data...)
	return nil
}

// Variable is the state of a variable. An unset variable has the value null and revision 0.
type Variable struct {
	Value    Value
	Revision int64
}

// Get reads a variable.
func (c *Client) Get(ctx context.Context, name string) (Variable, error) {
	var variable Variable
	err := c.read(ctx, "variable/get", object{"name": name}, &variable)
	return variable, err
}

// Set sets a variable to the JSON encoding of value, and returns the new revision.
func (c *Client) Set(ctx context.Context, name string, value any, options ...Option) (int64, error) {
	var variable Variable
	err := c.write(ctx, "variable/set", apply(object{"name": name, "value": value}, options), &variable)
	return variable.Revision, err
}

// CompareAndSet is like Set, but fails with ErrConflict unless the variable has this revision.
func (c *Client) CompareAndSet(
	ctx context.Context, name string, revision int64, value any, options ...Option,
) (int64, error) {
	var variable Variable
	body := apply(object{"name": name, "value": value, "expected_revision": revision}, options)
	err := c.write(ctx, "variable/compare-and-set", body, &variable)
	return variable.Revision, err
}

// Add adds to a number atomically, and returns the sum. An unset variable counts as 0.
func (c *Client) Add(ctx context.Context, name string, delta int64, options ...Option) (int64, error) {
	var variable Variable
	body := apply(object{"name": name, "delta": delta}, options)
	if err := c.write(ctx, "variable/add", body, &variable); err != nil {
		return 0, err
	}
	var sum int64
	if variable.Value.Decode(&sum) != nil {
		message := "the sum is not an int64: read it with Get"
		return 0, &Error{Route: "variable/add", Code: "wrong_type", Message: message, MayHaveApplied: true}
	}
	return sum, nil
}

// Delete unsets a variable, and reports whether it was set.
func (c *Client) Delete(ctx context.Context, name string) (bool, error) {
	var result struct{ Deleted bool }
	err := c.write(ctx, "variable/delete", object{"name": name}, &result)
	return result.Deleted, err
}

// Watch calls changed with a variable's current state, and again after each change. It may skip intermediate
// values. It returns only with an error: the context's, the callback's, or a permanent failure.
func (c *Client) Watch(ctx context.Context, name string, changed func(Variable) error) error {
	var variable Variable
	err := c.poll(ctx, "variable/get", object{"name": name}, &variable)
	for err == nil {
		if err = changed(variable); err != nil {
			break
		}
		body := object{"name": name, "revision": variable.Revision, "wait_ms": pollMs}
		for err = errUnchanged; errors.Is(err, errUnchanged); {
			err = c.poll(ctx, "variable/watch", body, &variable)
		}
	}
	return err
}

type namedVariable struct {
	Name string
	Variable
}

// List returns the variables under a prefix that ends with a slash, by their full names. A listing of more
// than one page is not an atomic snapshot.
func (c *Client) List(ctx context.Context, prefix string) (map[string]Variable, error) {
	variables, _, err := c.list(ctx, prefix)
	return variables, err
}

// list also returns the first page's revision: a watch from there misses no change made during the listing.
func (c *Client) list(ctx context.Context, prefix string) (map[string]Variable, int64, error) {
	variables, revision := map[string]Variable{}, int64(0)
	for after := (*string)(nil); ; {
		var page struct {
			Variables []namedVariable
			Revision  int64
			NextAfter *string `json:"next_after"`
		}
		if err := c.read(ctx, "prefix/list", object{"prefix": prefix, "after": after}, &page); err != nil {
			return nil, 0, err
		}
		for _, each := range page.Variables {
			variables[each.Name] = each.Variable
		}
		if after == nil {
			revision = page.Revision
		}
		if after = page.NextAfter; after == nil {
			return variables, revision, nil
		}
	}
}

// WatchPrefix is like Watch for all the variables under a prefix. The callback may keep the map. A watcher
// that falls too far behind lists the prefix again.
func (c *Client) WatchPrefix(ctx context.Context, prefix string, changed func(map[string]Variable) error) error {
	for {
		variables, revision, err := c.list(ctx, prefix)
		if isTemporary(err) && ctx.Err() == nil {
			continue
		}
		for hasChanged := true; err == nil; {
			if hasChanged {
				if err := changed(clone(variables)); err != nil {
					return err
				}
			}
			var news struct {
				Changes  []namedVariable
				Revision int64
			}
			err = c.poll(ctx, "prefix/watch", object{"prefix": prefix, "revision": revision, "wait_ms": pollMs}, &news)
			for _, each := range news.Changes {
				if variables[each.Name] = each.Variable; each.Revision == 0 {
					delete(variables, each.Name)
				}
			}
			revision, hasChanged = news.Revision, len(news.Changes) > 0
		}
		if !errors.Is(err, errRevisionTooOld) {
			return err
		}
	}
}

func clone[V any](original map[string]V) map[string]V {
	copied := make(map[string]V, len(original))
	for key, value := range original {
		copied[key] = value
	}
	return copied
}
