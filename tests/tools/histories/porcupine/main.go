// Command porcupine compares `fatedutl check` with the linearizability checker Porcupine on small
// generated histories. The generator and the model share no code with fated.
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/anishathalye/porcupine"
)

// batchSize is the number of files for one run of fatedutl.
const batchSize = 500

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// expectedResult returns Porcupine's verdict in the words of fatedutl.
func expectedResult(calls []call) string {
	var operations []porcupine.Operation
	for _, one := range calls {
		if one.out == nil {
			one.end = math.MaxInt64
		}
		operation := porcupine.Operation{Input: one.in, Call: one.start, Output: one.out, Return: one.end}
		operations = append(operations, operation)
	}
	if porcupine.CheckOperations(model, operations) {
		return "ok"
	}
	return "violated"
}

// compare checks the histories of the seeds from first to before end, and counts the results.
func compare(fatedutl string, first, end uint64, counts map[string]int) {
	directory, err := os.MkdirTemp("", "fated-histories-")
	must(err)
	defer os.RemoveAll(directory)
	command := exec.Command(fatedutl, "check", "-w", "json")
	for seed := first; seed < end; seed++ {
		file := filepath.Join(directory, fmt.Sprint(seed))
		must(os.WriteFile(file, encode(generate(seed)), 0o600))
		command.Args = append(command.Args, file)
	}
	command.Stderr = os.Stderr
	output, err := command.Output()
	if exit := new(exec.ExitError); !errors.As(err, &exit) || exit.ExitCode() != 1 {
		must(err)
	}
	decoder := json.NewDecoder(bytes.NewReader(output))
	for seed := first; seed < end; seed++ {
		var line struct{ Result string }
		must(decoder.Decode(&line))
		calls := generate(seed)
		expected := expectedResult(calls)
		if line.Result != expected {
			fmt.Printf("seed %d: Porcupine: %s, fatedutl: %s\n%s", seed, expected, line.Result, encode(calls))
			expected = "different"
		}
		counts[expected]++
	}
}

func main() {
	fatedutl := flag.String("fatedutl", "fatedutl", "path of fatedutl")
	from := flag.Uint64("from", 0, "first seed")
	count := flag.Uint64("count", 10000, "number of histories")
	flag.Parse()
	counts, end := map[string]int{}, *from+*count
	for first := *from; first < end; first += batchSize {
		compare(*fatedutl, first, min(first+batchSize, end), counts)
	}
	fmt.Printf("%d histories: both accept %d, both reject %d, %d differ\n",
		*count, counts["ok"], counts["violated"], counts["different"])
	// A generator without faults would show nothing.
	if counts["different"] > 0 || counts["violated"] < int(*count/10) {
		os.Exit(1)
	}
}
