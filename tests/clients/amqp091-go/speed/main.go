// How fast a broker takes messages with 500 confirms in flight, and gives them out with a prefetch of 500 and an
// acknowledgement for each. The same for raftmq and RabbitMQ:
//
//	go run ./speed HOST:PORT QUEUE publish|consume MESSAGES
//
// It prints messages a second. Consuming ends when the broker has answered the close of the channel.
package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const underWay = 500

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func publish(channel *amqp.Channel, queue string, count int) {
	check(channel.Confirm(false))
	confirms := channel.NotifyPublish(make(chan amqp.Confirmation, underWay))
	for number := 0; number < count+underWay; number++ {
		if number >= underWay && !(<-confirms).Ack {
			log.Fatal("a message was refused")
		}
		if number < count {
			body := make([]byte, 100)
			binary.BigEndian.PutUint64(body, uint64(number))
			message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: body}
			if os.Getenv("WITH_IDS") != "" {
				message.MessageId, message.Headers = strconv.Itoa(number), amqp.Table{"task": "bill", "retries": 0}
			}
			check(channel.PublishWithContext(context.Background(), "", queue, false, false, message))
		}
	}
}

func consume(channel *amqp.Channel, queue string, count int) {
	check(channel.Qos(underWay, 0, false))
	deliveries := must(channel.Consume(queue, "", false, false, false, false, nil))
	for number := 0; number < count; number++ {
		delivery := <-deliveries
		if binary.BigEndian.Uint64(delivery.Body) != uint64(number) {
			log.Fatalf("message %d is another one", number)
		}
		check(delivery.Ack(false))
	}
}

func main() {
	queue, count := os.Args[2], must(strconv.Atoi(os.Args[4]))
	connection := must(amqp.Dial("amqp://guest:guest@" + os.Args[1]))
	channel := must(connection.Channel())
	must(channel.QueueDeclare(queue, true, false, false, false, amqp.Table{"x-queue-type": "quorum"}))
	began := time.Now()
	if os.Args[3] == "publish" {
		publish(channel, queue, count)
	} else {
		consume(channel, queue, count)
	}
	check(channel.Close())
	fmt.Printf("%.0f\n", float64(count)/time.Since(began).Seconds())
	check(connection.Close())
}
