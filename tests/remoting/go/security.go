package main

import (
	"crypto/hmac"
	"crypto/sha1"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// All of these are empty if the cluster is not secure.
var (
	user          = primitive.Credentials{AccessKey: os.Getenv("REMOTING_ACCESS_KEY"), SecretKey: os.Getenv("REMOTING_SECRET_KEY")}
	administrator = primitive.Credentials{AccessKey: os.Getenv("MQADMIN_ACCESS_KEY"), SecretKey: os.Getenv("MQADMIN_SECRET_KEY")}
	caFile        = os.Getenv("MQADMIN_TLS_CA")
)

// tlsConfig is for the connections that the cases open themselves.
func tlsConfig() *tls.Config {
	roots := x509.NewCertPool()
	require(roots.AppendCertsFromPEM(must(os.ReadFile(caFile))), "no certificate in %s", caFile)
	return &tls.Config{RootCAs: roots}
}

func hmacSHA1(secret, text string) []byte {
	mac := hmac.New(sha1.New, []byte(secret))
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

// signed returns the fields of a request with the administrator's signature.
func signed(extFields fields, body []byte) fields {
	if administrator.IsEmpty() {
		return extFields
	}
	all, text := fields{"AccessKey": administrator.AccessKey}, ""
	maps.Copy(all, extFields)
	for _, key := range slices.Sorted(maps.Keys(all)) {
		text += all[key]
	}
	all["Signature"] = base64.StdEncoding.EncodeToString(hmacSHA1(administrator.SecretKey, text+string(body)))
	return all
}

func denied(t *test) string {
	forbidden := "forbidden-" + t.name
	createTopic(t.name)
	createTopic(forbidden)
	rejection := func(p rocketmq.Producer, topic, reason string) error {
		_, err := p.SendSync(background, primitive.NewMessage(topic, []byte("denied")))
		require(err != nil && strings.Contains(err.Error(), reason), "a send to %s: expected %q, got %v", topic, reason, err)
		return err
	}
	impostor := t.producer(producer.WithCredentials(primitive.Credentials{AccessKey: user.AccessKey, SecretKey: "wrong"}))
	// The client does not pass on why a name server rejected its route lookup.
	wrongSecret := rejection(impostor, t.name, "route info not found")
	send(t.producer(), t.message("allowed"))
	require(sumOffsets(codeMaxOffset, t.name, t.name) == 1, "the topic does not hold exactly the allowed message")
	return fmt.Sprintf("forbidden topic: %v; wrong secret: %v", rejection(t.producer(), forbidden, "CODE: 16"), wrongSecret)
}
