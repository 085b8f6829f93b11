package main

import (
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"io"
	"net"
	"regexp"
	"strconv"
	"time"

	"github.com/apache/rocketmq-client-go/v2/primitive"
)

// Requests for which the client has no public API.
const (
	codeSend           = 10
	codeConsumerOffset = 14
	codeMaxOffset      = 30
	codeRoute          = 105
	codeClusterInfo    = 106
	codeResetOffset    = 222
)

type fields = map[string]string

type command struct {
	Code      int    `json:"code"`
	Language  string `json:"language"`
	Flag      int    `json:"flag"`
	Remark    string `json:"remark,omitempty"`
	ExtFields fields `json:"extFields,omitempty"`
	body      []byte
}

// call sends one request on a new connection and returns the response.
func call(address string, code int, extFields fields, body []byte) (response command) {
	connection := must(net.DialTimeout("tcp", address, patience))
	if caFile != "" {
		config := tlsConfig()
		config.ServerName, _, _ = net.SplitHostPort(address)
		connection = tls.Client(connection, config)
	}
	defer connection.Close()
	check(connection.SetDeadline(time.Now().Add(patience)))
	header := must(json.Marshal(command{Code: code, Language: "GO", ExtFields: signed(extFields, body)}))
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(len(header)))
	must(connection.Write(append(append(frame, header...), body...)))

	var lengths [2]uint32
	check(binary.Read(connection, binary.BigEndian, &lengths))
	frame = make([]byte, lengths[0]-4)
	must(io.ReadFull(connection, frame))
	check(json.Unmarshal(frame[:lengths[1]], &response))
	response.body = frame[lengths[1]:]
	return response
}

func callOK(address string, code int, extFields fields, body []byte) command {
	response := call(address, code, extFields, body)
	require(response.Code == 0, "request %d %v: response %d %s", code, extFields, response.Code, response.Remark)
	return response
}

var bareKey = regexp.MustCompile(`([{,])(\d+):`)

func decodeBody(response command, into any) {
	check(json.Unmarshal(bareKey.ReplaceAll(response.body, []byte(`$1"$2":`)), into))
}

// leaders maps the name of each broker group to its leader's address.
func leaders() map[string]string {
	var cluster struct {
		BrokerAddrTable map[string]struct{ BrokerAddrs map[string]string }
	}
	decodeBody(callOK(nameServers[0], codeClusterInfo, nil, nil), &cluster)
	addresses := map[string]string{}
	for name, group := range cluster.BrokerAddrTable {
		addresses[name] = group.BrokerAddrs["0"]
	}
	require(len(addresses) > 0, "no broker is registered")
	return addresses
}

// routeQueues returns the queues of a topic that every name server knows; nil if they do not agree yet.
func routeQueues(topic string) (queues []*primitive.MessageQueue) {
	for i, address := range nameServers {
		response := call(address, codeRoute, fields{"topic": topic}, nil)
		if response.Code != 0 {
			return nil
		}
		var route struct {
			QueueDatas []struct {
				BrokerName    string
				ReadQueueNums int
			}
		}
		decodeBody(response, &route)
		previous := len(queues)
		queues = nil
		for _, group := range route.QueueDatas {
			for id := range group.ReadQueueNums {
				queues = append(queues, &primitive.MessageQueue{Topic: topic, BrokerName: group.BrokerName, QueueId: id})
			}
		}
		if i > 0 && len(queues) != previous {
			return nil
		}
	}
	return queues
}

// sumOffsets adds up the offsets that a request returns for the queues of a topic. A missing offset counts as 0.
func sumOffsets(code int, topic, group string) (sum int) {
	addresses := leaders()
	for _, queue := range routeQueues(topic) {
		request := fields{"topic": topic, "queueId": strconv.Itoa(queue.QueueId), "consumerGroup": group}
		if response := call(addresses[queue.BrokerName], code, request, nil); response.Code == 0 {
			sum += max(0, must(strconv.Atoi(response.ExtFields["offset"])))
		}
	}
	return sum
}
