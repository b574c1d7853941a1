package dialects

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/diagnose"
)

// olderProtocol has no transaction.version, and addresses topics by name in Produce and Fetch.
func olderProtocol() behavior {
	newest := map[kmsg.Key]int16{kmsg.Produce: 9, kmsg.Fetch: 12, kmsg.InitProducerID: 4, kmsg.TxnOffsetCommit: 3, kmsg.EndTxn: 3}
	return rewrite(func(r *kmsg.ApiVersionsResponse) {
		r.SupportedFeatures = nil
		r.FinalizedFeatures = nil
		for i, api := range r.ApiKeys {
			if version, isLimited := newest[kmsg.Key(api.ApiKey)]; isLimited {
				r.ApiKeys[i].MaxVersion = version
			}
		}
	})
}

// withoutRequests does not offer the given requests.
func withoutRequests(keys ...kmsg.Key) behavior {
	return rewrite(func(r *kmsg.ApiVersionsResponse) {
		r.ApiKeys = slices.DeleteFunc(r.ApiKeys, func(api kmsg.ApiVersionsResponseApiKey) bool {
			return slices.Contains(keys, kmsg.Key(api.ApiKey))
		})
	})
}

// endlessTombstones reports a delete.retention.ms of -1 for every topic.
func endlessTombstones() behavior {
	return rewrite(func(r *kmsg.DescribeConfigsResponse) {
		for _, topic := range r.Resources {
			for i := range topic.Configs {
				if setting := &topic.Configs[i]; setting.Name == "delete.retention.ms" {
					setting.Value = new("-1")
				}
			}
		}
	})
}

// hiddenSettings denies DescribeConfigs for every topic.
func hiddenSettings() behavior {
	return rewrite(func(r *kmsg.DescribeConfigsResponse) {
		for i := range r.Resources {
			r.Resources[i].ErrorCode = kerr.TopicAuthorizationFailed.Code
			r.Resources[i].Configs = nil
		}
	})
}

// opaqueOffsetsTopic lists __consumer_offsets, but cannot describe its producers.
func opaqueOffsetsTopic() behavior {
	list := rewrite(func(r *kmsg.MetadataResponse) {
		for i := range r.Topics {
			if topic := &r.Topics[i]; topic.Topic != nil && *topic.Topic == diagnose.OffsetsTopic {
				topic.ErrorCode = 0
				topic.Partitions = make([]kmsg.MetadataResponseTopicPartition, 1) // led by broker 0
			}
		}
	})
	fail := rewrite(func(r *kmsg.DescribeProducersResponse) {
		for _, topic := range r.Topics {
			if topic.Topic == diagnose.OffsetsTopic {
				topic.Partitions[0].ErrorCode = kerr.UnknownServerError.Code
			}
		}
	})
	return combine(list, fail)
}

// rateLimit returns a function that admits perSecond calls in each second. Other clients have used up the first three seconds.
func rateLimit(perSecond int) (admit func() bool) {
	var mu sync.Mutex
	refillAt := time.Now().Add(3 * time.Second)
	left := 0

	return func() bool {
		mu.Lock()
		defer mu.Unlock()
		if time.Now().After(refillAt) {
			refillAt = time.Now().Add(time.Second)
			left = perSecond
		}
		left--
		return left >= 0
	}
}

func admitNone() bool { return false }

// limitedLogins fails the logins that are not admitted, with the given message.
func limitedLogins(admit func() bool, message string) behavior {
	return intercept(func(request *kmsg.SASLAuthenticateRequest, inner broker) kmsg.Response {
		if admit() {
			return inner(request)
		}
		return &kmsg.SASLAuthenticateResponse{Version: request.Version, ErrorCode: kerr.SaslAuthenticationFailed.Code, ErrorMessage: &message}
	})
}

// limitedConnections closes the connections that are not admitted, at their first request.
func limitedConnections(admit func() bool) behavior {
	return func(inner broker) broker {
		if admit() {
			return inner
		}
		return func(kmsg.Request) kmsg.Response { return nil }
	}
}

// limitedFetches rejects a fetch that asks for more than 50 MiB.
func limitedFetches() behavior {
	return intercept(func(request *kmsg.FetchRequest, inner broker) kmsg.Response {
		if request.MaxBytes > 50<<20 {
			return &kmsg.FetchResponse{Version: request.Version, ErrorCode: kerr.InvalidRequest.Code}
		}
		return inner(request)
	})
}

// withoutCompression rejects a request that has a compressed batch.
func withoutCompression(code *kerr.Error) behavior {
	return intercept(func(request *kmsg.ProduceRequest, inner broker) kmsg.Response {
		rejection := &kmsg.ProduceResponse{Version: request.Version}
		var attributes int16
		for i, topic := range request.Topics {
			rejection.Topics = append(rejection.Topics, kmsg.ProduceResponseTopic{Topic: topic.Topic, TopicID: topic.TopicID})
			for _, partition := range topic.Partitions {
				attributes |= decodeBatches(partition.Records)[0].Attributes

				result := kmsg.NewProduceResponseTopicPartition()
				result.Partition = partition.Partition
				result.ErrorCode = code.Code
				rejection.Topics[i].Partitions = append(rejection.Topics[i].Partitions, result)
			}
		}

		if attributes&codecBits != 0 {
			return rejection
		}
		return inner(request)
	})
}

// latency delays each request. Without it, a client that retries immediately would stall virtual time.
func latency() behavior {
	return intercept(func(request kmsg.Request, inner broker) kmsg.Response {
		time.Sleep(time.Millisecond)
		return inner(request)
	})
}

// lostCommitResponse loses one response to EndTxn each time that armed is set.
func lostCommitResponse(armed *atomic.Bool) behavior {
	return intercept(func(request *kmsg.EndTxnRequest, inner broker) kmsg.Response {
		response := inner(request)
		if armed.Swap(false) {
			return nil
		}
		return response
	})
}
