package raftcoord

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"unicode/utf8"
)

// depthMax is beyond the nesting that a gateway accepts.
const depthMax = 256

var (
	jsonMarshaler = reflect.TypeOf((*json.Marshaler)(nil)).Elem()
	textMarshaler = reflect.TypeOf((*encoding.TextMarshaler)(nil)).Elem()
)

// encode is like json.Marshal, but fails where that would silently lose a whole struct or part of a string.
func encode(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := json.NewEncoder(&buffer)
	encoder.SetEscapeHTML(false) // escaping could take a legal value over the request size limit
	err := encoder.Encode(value)
	text := buffer.Bytes()
	mayBeLossy := bytes.Contains(text, []byte("{}")) || bytes.Contains(text, []byte(`\ufffd`)) ||
		bytes.Contains(text, []byte("\ufffd"))
	if err == nil && mayBeLossy {
		err = checkLossless(reflect.ValueOf(value), 0)
	}
	return text, err
}

func checkLossless(value reflect.Value, depth int) error {
	if !value.IsValid() || value.IsZero() || depth > depthMax || encodesItself(value) {
		return nil
	}
	var parts []reflect.Value
	switch value.Kind() {
	case reflect.String:
		if !utf8.ValidString(value.String()) {
			return errors.New("a string is not valid UTF-8, so JSON would change it: use []byte")
		}
	case reflect.Pointer, reflect.Interface:
		parts = append(parts, value.Elem())
	case reflect.Slice, reflect.Array:
		for index := 0; index < value.Len() && value.Type().Elem().Kind() != reflect.Uint8; index++ {
			parts = append(parts, value.Index(index))
		}
	case reflect.Map:
		for entry := value.MapRange(); entry.Next(); {
			parts = append(parts, entry.Key(), entry.Value())
		}
	case reflect.Struct:
		hasExported := false
		for _, field := range reflect.VisibleFields(value.Type()) {
			hasExported = hasExported || field.IsExported()
			part, err := value.FieldByIndexErr(field.Index)
			// An embedded struct's fields are listed by themselves.
			if err == nil && field.IsExported() && !field.Anonymous && field.Tag.Get("json") != "-" {
				parts = append(parts, part)
			}
		}
		if !hasExported {
			return fmt.Errorf("%v has no exported fields, so JSON would turn it into {}: export or convert them", value.Type())
		}
	}
	for _, part := range parts {
		if err := checkLossless(part, depth+1); err != nil {
			return err
		}
	}
	return nil
}

func encodesItself(value reflect.Value) bool {
	if value.CanAddr() && value.Kind() != reflect.Pointer && value.Kind() != reflect.Interface {
		value = value.Addr()
	}
	return value.Type().Implements(jsonMarshaler) || value.Type().Implements(textMarshaler)
}
