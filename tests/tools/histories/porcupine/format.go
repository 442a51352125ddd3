package main

import (
	"bytes"
	"encoding/json"
)

type object = map[string]any

// encode returns the calls in the format that docs/histories.md describes.
func encode(calls []call) []byte {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	must(encoder.Encode(object{"meta": object{"version": 1}}))
	for number, one := range calls {
		op := object{"id": number + 1, "client": number + 1, "call": one.start}
		op["request"], op["outcome"] = encodeRequest(one.in), "unknown"
		if one.out != nil {
			header, reply := object{"revision": one.out.revision}, encodeReply(one.in.kind, *one.out)
			op["ret"], op["outcome"] = one.end, object{"ok": object{"header": header, "reply": reply}}
		}
		must(encoder.Encode(object{"op": op}))
	}
	return text.Bytes()
}

func encodeRequest(in request) object {
	key := keyName(in.key)
	read := object{"range": object{"key": key}}
	write := object{"put": object{"key": key, "value": in.value, "prev_kv": true}}
	switch in.kind {
	case get:
		return read
	case list:
		return object{"range": object{"key": keyName(0), "range_end": keyName(keyCount)}}
	case put:
		return write
	case remove:
		return object{"delete_range": object{"key": key, "prev_kv": true}}
	default:
		compare := object{"key": key, "result": "equal", "target": object{"mod": in.mod}}
		return object{"txn": object{"compare": []any{compare}, "success": []any{write}, "failure": []any{read}}}
	}
}

func encodeReply(kind requestKind, out response) object {
	pairs := append([]pair{}, out.pairs...)
	read, write := object{"range": object{"kvs": pairs, "count": len(pairs)}}, object{"put": object{}}
	if len(pairs) > 0 {
		write["put"] = object{"prev_kv": pairs[0]}
	}
	switch {
	case kind == get || kind == list:
		return read
	case kind == put:
		return write
	case kind == remove:
		return object{"delete_range": object{"deleted": len(pairs), "prev_kvs": pairs}}
	case out.succeeded:
		return object{"txn": object{"succeeded": true, "responses": []any{write}}}
	default:
		return object{"txn": object{"responses": []any{read}}}
	}
}
