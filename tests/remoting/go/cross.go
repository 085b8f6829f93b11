package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// mqadmin runs RaftMQ's command-line tool, which sends and receives over gRPC.
func mqadmin(input string, arguments ...string) *json.Decoder {
	ctx, cancel := context.WithTimeout(background, patience)
	defer cancel()
	arguments = append([]string{"--json", "--namesrv", strings.Join(nameServers, ",")}, arguments...)
	tool := exec.CommandContext(ctx, filepath.Join(os.Getenv("MQ_BIN"), "mqadmin"), arguments...)
	var stderr bytes.Buffer
	tool.Stdin, tool.Stderr = strings.NewReader(input), &stderr
	output, err := tool.Output()
	require(err == nil, "mqadmin %v: %v: %s", arguments, err, &stderr)
	return json.NewDecoder(bytes.NewReader(output))
}

func toGRPC(t *test) string {
	createTopic(t.name)
	p, ids := t.producer(), map[string]string{}
	bodies := append(numbered("classic", 9), largeBody)
	for _, body := range bodies {
		message := t.message(body).WithTag("tag").WithKeys([]string{"k1", "k2"})
		message.WithProperty("city", "Zürich")
		ids[body] = send(p, message).MsgID
	}
	var received []string
	for lines := mqadmin("", "receive", "--topic", t.name, "--group", t.name, "--max", "10", "--wait", "30s"); lines.More(); {
		var got struct {
			ID         string `json:"message_id"`
			Body, Tag  string
			Keys       []string
			Properties map[string]string
		}
		check(lines.Decode(&got))
		require(got.ID == ids[got.Body] && got.Tag == "tag" && slices.Equal(got.Keys, []string{"k1", "k2"}) && got.Properties["city"] == "Zürich",
			"received %.60q, sent with id %q", fmt.Sprint(got.ID, got.Tag, got.Keys, got.Properties), ids[got.Body])
		received = append(received, got.Body)
	}
	requireBodies(received, bodies)
	return "10 with id, tag, keys and property, one of them compressed"
}

func fromGRPC(t *test) string {
	createTopic(t.name)
	bodies := numbered("grpc", 10)
	lines := mqadmin(strings.Join(bodies, "\n"), "send", "--topic", t.name, "--tag", "tag", "--key", "key", "--property", "city=Zürich")
	ids := map[string]string{}
	for range bodies {
		var sent struct {
			ID   string `json:"message_id"`
			Line int
		}
		check(lines.Decode(&sent))
		ids[bodies[sent.Line-1]] = sent.ID
	}
	for _, got := range t.subscribe(subscriber{}).expect(bodies...) {
		require(got.MsgId == ids[string(got.Body)] && got.GetTags() == "tag" && got.GetKeys() == "key" && got.GetProperty("city") == "Zürich",
			"received %v, sent with id %s", got, ids[string(got.Body)])
	}
	return "10 with id, tag, key and property"
}

// protoBytes encodes a length-delimited protobuf field.
func protoBytes(number byte, parts ...[]byte) []byte {
	value := slices.Concat(parts...)
	return append(binary.AppendUvarint([]byte{number<<3 | 2}, uint64(len(value))), value...)
}

// fromGRPCGzip encodes its SendMessageRequest itself, because mqadmin does not compress.
func fromGRPCGzip(t *test) string {
	createTopic(t.name)
	var compressed bytes.Buffer
	writer := gzip.NewWriter(&compressed)
	must(io.WriteString(writer, largeBody))
	check(writer.Close())
	encodingGzip, typeNormal := []byte{5 << 3, 2}, []byte{6 << 3, 1}
	system := protoBytes(3, protoBytes(3, []byte(t.name)), encodingGzip, typeNormal)
	message := protoBytes(1, protoBytes(1, protoBytes(2, []byte(t.name))), system, protoBytes(4, compressed.Bytes()))
	frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)

	url := "http://" + splitAddresses(os.Getenv("GRPC_ENDPOINT"))[0] + "/apache.rocketmq.v2.MessagingService/SendMessage"
	request := must(http.NewRequest(http.MethodPost, url, bytes.NewReader(frame)))
	request.Header = http.Header{"Content-Type": {"application/grpc"}, "Te": {"trailers"}, "X-Mq-Client-Id": {t.name}}
	now := time.Now().UTC().Format("20060102T150405Z")
	request.Header.Set("X-Mq-Date-Time", now)
	request.Header.Set("Authorization",
		fmt.Sprintf("MQv2-HMAC-SHA1 Credential=%s, SignedHeaders=x-mq-date-time, Signature=%x", user.AccessKey, hmacSHA1(user.SecretKey, now)))
	transport := &http.Transport{Protocols: &http.Protocols{}}
	transport.Protocols.SetUnencryptedHTTP2(true)
	if caFile != "" {
		request.URL.Scheme, transport.TLSClientConfig = "https", tlsConfig()
		transport.Protocols.SetHTTP2(true)
	}
	response := must((&http.Client{Transport: transport, Timeout: patience}).Do(request))
	defer response.Body.Close()
	body := must(io.ReadAll(response.Body))
	statusOK := binary.AppendUvarint([]byte{1 << 3}, 20000)
	require(bytes.Contains(body, statusOK), "gRPC response %q, headers %v", body, response.Header)

	t.subscribe(subscriber{}).expect(largeBody)
	return "the client, which only knows zlib, received the plain body"
}

// fromLZ4AndZstd sends what a Java producer with these compression types would, as frames of one stored block.
func fromLZ4AndZstd(t *test) string {
	queue := createTopic(t.name)[0]
	const compressed, lz4, zstd = 1, 1 << 8, 2 << 8
	frames := map[int]string{
		compressed | lz4:  "\x04\x22\x4d\x18\x60\x40\x82" + "\x03\x00\x00\x80" + "lz4" + "\x00\x00\x00\x00",
		compressed | zstd: "\x28\xb5\x2f\xfd\x20\x04" + "\x21\x00\x00" + "zstd",
	}
	for sysFlag, frame := range frames {
		callOK(leaders()[queue.BrokerName], codeSend, fields{
			"producerGroup": t.name, "topic": t.name, "defaultTopic": "TBW102", "defaultTopicQueueNums": "4", "queueId": "0", "flag": "0",
			"sysFlag": fmt.Sprint(sysFlag), "bornTimestamp": fmt.Sprint(time.Now().UnixMilli()), "properties": fmt.Sprint("UNIQ_KEY\x01", sysFlag, "\x02"),
		}, []byte(frame))
	}
	t.subscribe(subscriber{}).expect("lz4", "zstd")
	return "the client, which only knows zlib, received the plain bodies"
}
