package main

import (
	"fmt"
	"math/rand/v2"
	"slices"
)

// call is one operation of a history. Without a response, its outcome is unknown.
type call struct {
	start, end int64
	in         request
	out        *response
}

// generate returns overlapping calls to a store. For half of the seeds the store has one fault,
// which may remain invisible. Starts are even and ends odd, so that they never coincide.
func generate(seed uint64) []call {
	random := rand.New(rand.NewPCG(seed, 1))
	count, overlap := 4+random.IntN(14), 1+random.Int64N(40)
	keys, values := 1+random.IntN(keyCount), 1+random.IntN(20)
	lossPercent, faulty := random.IntN(3)*12, random.IntN(2*count)
	states := []store{{revision: 1}}
	var calls []call
	for number := range count {
		at, state := 1000+20*int64(number), states[number]
		earlier := states[random.IntN(len(states))]
		in := request{kind: requestKind(random.IntN(int(kindCount))), key: random.IntN(keys)}
		in.value, in.mod = fmt.Sprint(random.IntN(values)), earlier.pairs[in.key].Mod
		next, out := state.execute(in)
		one := call{at - 2*random.Int64N(overlap), at + 1 + 2*random.Int64N(overlap), in, &out}
		if random.IntN(100) < lossPercent {
			one.out = nil
			if random.IntN(2) == 0 {
				next = state
			}
		}
		if number == faulty {
			switch shift := 20 * (1 + random.Int64N(4)); random.IntN(7) {
			case 0: // a stale response
				_, out = earlier.execute(in)
			case 1: // a lost write
				next = state
			case 2: // a write that is applied twice
				next, _ = next.execute(in)
			case 3: // a return to an earlier state
				next = earlier
			case 4: // an effect before the call
				one.start, one.end = one.start+shift, one.end+shift
			case 5: // an effect after the response
				one.start, one.end = one.start-shift, one.end-shift
			case 6: // an invented or missing value
				if len(out.pairs) > 0 && random.IntN(2) == 0 {
					out.pairs[0].Value = in.value
				} else {
					out.pairs = nil
				}
			}
		}
		calls, states = append(calls, one), append(states, next)
	}
	slices.SortFunc(calls, func(a, b call) int { return int(a.end - b.end) })
	return calls
}
