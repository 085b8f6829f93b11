//go:build !master

package main

import (
	"log"

	"github.com/apache/rocketmq-client-go/v2/primitive"
)

// Version 2.1.2 dereferences nil after it has reported the timeout of an asynchronous send. Without a handler, that ends the process.
func init() {
	primitive.PanicHandler = func(cause any) { log.Println("recovered from a panic in the client:", cause) }
}
