//go:build master

package main

import (
	"github.com/apache/rocketmq-client-go/v2/admin"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// Version 2.1.2 has no TLS.
func init() {
	if caFile != "" {
		producerTLS = []producer.Option{producer.WithTls(true)}
		consumerTLS = []consumer.Option{consumer.WithTls(true)}
		adminTLS = []admin.AdminOption{admin.WithTls(true)}
	}
}
