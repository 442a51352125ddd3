package main

import (
	"reflect"

	"github.com/anishathalye/porcupine"
)

const keyCount = 3

// pair is a stored key. The zero value stands for an absent key.
type pair struct {
	Key     string `json:"key"`
	Value   string `json:"value"`
	Create  int64  `json:"create_revision"`
	Mod     int64  `json:"mod_revision"`
	Version int64  `json:"version"`
}

// store is the state of the sequential model.
type store struct {
	revision int64
	pairs    [keyCount]pair
}

type requestKind int

const (
	get requestKind = iota
	list
	put
	remove
	// swap writes the key if its mod revision equals the operand, and otherwise reads it.
	swap
	kindCount
)

type request struct {
	kind  requestKind
	key   int
	value string
	mod   int64
}

type response struct {
	revision  int64
	succeeded bool
	// pairs holds the result of a read, or the previous pair of a write.
	pairs []pair
}

func keyName(key int) string { return string(rune('a' + key)) }

// execute returns the next state and the response.
func (s store) execute(in request) (store, response) {
	var out response
	old := s.pairs[in.key]
	for key, stored := range s.pairs {
		if stored.Version > 0 && (in.kind == list || key == in.key) {
			out.pairs = append(out.pairs, stored)
		}
	}
	out.succeeded = in.kind == swap && old.Mod == in.mod
	switch {
	case in.kind == put || out.succeeded:
		s.revision++
		written := pair{keyName(in.key), in.value, old.Create, s.revision, old.Version + 1}
		if old.Version == 0 {
			written.Create = s.revision
		}
		s.pairs[in.key] = written
	case in.kind == remove && old.Version > 0:
		s.revision++
		s.pairs[in.key] = pair{}
	}
	out.revision = s.revision
	return s, out
}

// model accepts any response for an unknown outcome. Such a call never returns, so Porcupine can
// place it after all others, where it has no visible effect.
var model = porcupine.Model{
	Init: func() any { return store{revision: 1} },
	Step: func(state, input, output any) (bool, any) {
		next, expected := state.(store).execute(input.(request))
		observed := output.(*response)
		return observed == nil || reflect.DeepEqual(expected, *observed), next
	},
}
