// Command peer tests a server with the Go remoting client.
//
//	peer cases PEER NAMESRV [CASE...]
//	peer workload NAMESRV
//	peer migration
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

type testCase struct {
	name string
	// run returns what it verified, and panics with a failure otherwise.
	run        func(*test) string
	quick      bool
	raftMQOnly bool
}

// The slowest cases come first, so that they overlap with the others.
var cases = []testCase{
	{name: "reset", run: reset},
	{name: "transaction_check", run: transactionCheck},
	{name: "dead_letter", run: deadLetter},
	{name: "rebalance", run: rebalance},
	{name: "delay", run: delay},
	{name: "sync", run: sendSync, quick: true},
	{name: "async", run: sendAsync},
	{name: "oneway", run: sendOneWay},
	{name: "batch", run: sendBatch, quick: true},
	{name: "selector", run: selector, quick: true},
	{name: "same_object", run: sameObject},
	{name: "compression", run: compression, quick: true},
	{name: "auto_create", run: autoCreate},
	{name: "transaction", run: transaction, quick: true},
	{name: "request_reply", run: requestReply},
	{name: "trace", run: trace},
	{name: "namespace", run: namespace},
	{name: "push", run: push},
	{name: "pull", run: pull, quick: true},
	{name: "poll", run: poll},
	{name: "tag", run: tagFilter, quick: true},
	{name: "sql", run: sqlFilter},
	{name: "orderly", run: orderly, quick: true},
	{name: "broadcast", run: broadcast},
	{name: "restart", run: restart, quick: true},
	{name: "to_grpc", run: toGRPC, quick: true, raftMQOnly: true},
	{name: "from_grpc", run: fromGRPC, quick: true, raftMQOnly: true},
	{name: "from_grpc_gzip", run: fromGRPCGzip, raftMQOnly: true},
	{name: "from_lz4_zstd", run: fromLZ4AndZstd, raftMQOnly: true},
}

const concurrentCases = 10

type outcome struct {
	Peer    string  `json:"peer"`
	Case    string  `json:"case"`
	OK      bool    `json:"ok"`
	Skipped bool    `json:"skipped,omitempty"`
	Seconds float64 `json:"seconds"`
	Detail  string  `json:"detail"`
}

var nameServers []string

func main() {
	log.SetFlags(0)
	if !user.IsEmpty() {
		cases = append(cases, testCase{name: "denied", run: denied, quick: true})
	}
	switch arguments := os.Args[1:]; {
	case len(arguments) >= 3 && arguments[0] == "cases":
		nameServers = splitAddresses(arguments[2])
		if !runCases(arguments[1], selectCases(arguments[3:])) {
			os.Exit(1)
		}
	case len(arguments) == 2 && arguments[0] == "workload":
		nameServers = splitAddresses(arguments[1])
		serveWorkload()
	case len(arguments) == 1 && arguments[0] == "migration":
		new(application).serve()
	default:
		usageError("usage: peer cases PEER NAMESRV [CASE...] | peer workload NAMESRV | peer migration")
	}
}

func usageError(format string, arguments ...any) {
	log.Printf(format, arguments...)
	os.Exit(2)
}

func splitAddresses(list string) []string {
	addresses := strings.FieldsFunc(list, func(r rune) bool { return r == ';' || r == ',' })
	if len(addresses) == 0 {
		usageError("error: no name server in %q", list)
	}
	return addresses
}

func selectCases(names []string) (selected []testCase) {
	for _, name := range names {
		if name != "quick" && !slices.ContainsFunc(cases, func(c testCase) bool { return c.name == name }) {
			usageError("error: unknown case %q", name)
		}
	}
	for _, c := range cases {
		if len(names) == 0 || slices.Contains(names, c.name) || c.quick && slices.Contains(names, "quick") {
			selected = append(selected, c)
		}
	}
	return selected
}

func runCases(peer string, selected []testCase) bool {
	run := strconv.FormatInt(time.Now().UnixMicro(), 36)
	outcomes := make(chan outcome)
	slots := make(chan struct{}, concurrentCases)
	go func() {
		var running sync.WaitGroup
		for _, c := range selected {
			slots <- struct{}{}
			running.Go(func() {
				outcomes <- runCase(peer, run, c)
				<-slots
			})
		}
		running.Wait()
		close(outcomes)
	}()
	passed := true
	for result := range outcomes {
		fmt.Println(string(must(json.Marshal(result))))
		passed = passed && result.OK
	}
	return passed
}

func runCase(peer, run string, c testCase) (result outcome) {
	if c.raftMQOnly && (os.Getenv("GRPC_ENDPOINT") == "" || os.Getenv("MQ_BIN") == "") {
		return outcome{Peer: peer, Case: c.name, OK: true, Skipped: true, Detail: "needs RaftMQ: GRPC_ENDPOINT and MQ_BIN"}
	}
	t := &test{name: "go-" + c.name + "-" + run}
	result = outcome{Peer: peer, Case: c.name}
	start := time.Now()
	defer func() {
		if cause := recover(); cause != nil {
			result.Detail = fmt.Sprint(cause)
		}
		result.Seconds = math.Round(time.Since(start).Seconds()*10) / 10
		for _, client := range t.clients {
			_ = client.Shutdown()
		}
	}()
	result.Detail = c.run(t)
	result.OK = true
	return result
}
