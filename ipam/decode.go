package ipam

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// DecodeStrict decodes a JSON object into the struct that v points to. An unknown key is an error that
// suggests the most similar one, unless it is in ignored. path is the path of the object in the
// configuration. Errors are *FieldError with a path that begins with path.
//
// Keys are case-sensitive, unlike in cni.Decode: no other program reads these objects, so a key with the wrong
// case is a typing error.
func DecodeStrict(data []byte, path string, v any, ignored ...string) error {
	var raw map[string]json.RawMessage
	if err := json.Unmarshal(data, &raw); err != nil {
		if syntax := (*json.SyntaxError)(nil); errors.As(err, &syntax) {
			before := data[:max(0, syntax.Offset-1)]
			err = fmt.Errorf("%w (line %d, column %d)", err, 1+bytes.Count(before, []byte("\n")), len(before)-bytes.LastIndexByte(before, '\n'))
		}
		return DecodeError(path, err)
	}
	if raw == nil {
		return &FieldError{Path: path, Msg: "must be an object, not null", Code: CodeDecode}
	}
	known := jsonKeys(reflect.TypeOf(v).Elem())
	for _, k := range slices.Sorted(maps.Keys(raw)) {
		if slices.Contains(ignored, k) {
			delete(raw, k)
			continue
		}
		if slices.Contains(known, k) {
			continue
		}
		msg := fmt.Sprintf("unknown key (value %s)", short(raw[k]))
		if near := Nearest(k, known); near != "" {
			msg += fmt.Sprintf("; did you mean %q?", near)
		}
		return &FieldError{Path: joinPath(path, k), Msg: msg, Code: CodeUnsupportedField}
	}
	val := reflect.ValueOf(v).Elem()
	for i, f := range reflect.VisibleFields(val.Type()) {
		key, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		if data, ok := raw[key]; ok {
			if err := json.Unmarshal(data, val.Field(i).Addr().Interface()); err != nil {
				return DecodeError(joinPath(path, key), err)
			}
		}
	}
	return nil
}

func joinPath(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}

// DecodeError returns a *FieldError for an error of json.Unmarshal. path is the path of the decoded value.
func DecodeError(path string, err error) error {
	var te *json.UnmarshalTypeError
	if errors.As(err, &te) {
		if te.Field != "" {
			path = joinPath(path, te.Field)
		}
		return &FieldError{Path: path, Msg: fmt.Sprintf("has %s where %s is needed", describeValue(te.Value), describeType(te.Type)), Code: CodeDecode}
	}
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = errors.New("unexpected end of JSON")
	}
	return &FieldError{Path: path, Msg: err.Error(), Code: CodeDecode}
}

// describeValue returns json.UnmarshalTypeError.Value in plain words.
func describeValue(value string) string {
	switch value {
	case "array":
		return "a list"
	case "bool":
		return "true or false"
	case "object":
		return "an object"
	case "string", "number":
		return "a " + value
	}
	return value // "number 1.5"
}

// describeType returns what JSON has for a type.
func describeType(t reflect.Type) string {
	if reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()) {
		return "a string"
	}
	switch t.Kind() {
	case reflect.Struct, reflect.Map:
		return "an object"
	case reflect.Slice, reflect.Array:
		return "a list"
	case reflect.Bool:
		return "true or false"
	case reflect.String:
		return "a string"
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return "an integer from 0"
	}
	return "an integer"
}

func jsonKeys(t reflect.Type) []string {
	var keys []string
	for _, f := range reflect.VisibleFields(t) {
		if key, _, _ := strings.Cut(f.Tag.Get("json"), ","); key != "" && key != "-" {
			keys = append(keys, key)
		}
	}
	return keys
}

func short(raw json.RawMessage) string {
	var b bytes.Buffer
	if json.Compact(&b, raw) != nil {
		b.Write(raw)
	}
	if s := b.String(); len(s) <= 40 {
		return s
	}
	return b.String()[:37] + "..."
}

// Nearest returns the most similar of the known keys, or "" if more than a third of the word differs.
func Nearest(word string, known []string) string {
	best, limit := "", max(2, len(word)/3)
	for _, k := range known {
		if d := distance(strings.ToLower(word), strings.ToLower(k)); d <= limit {
			best, limit = k, d-1
		}
	}
	return best
}

// distance is the Levenshtein distance in bytes.
func distance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diag := row[0]
		row[0] = i + 1
		for j := range len(b) {
			cost := 1
			if a[i] == b[j] {
				cost = 0
			}
			diag, row[j+1] = row[j+1], min(diag+cost, row[j]+1, row[j+1]+1)
		}
	}
	return row[len(b)]
}
