package format

import "hash/crc32"

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Shard maps a key to one of n shards. It is deterministic, so that failures can be reproduced, and
// differs from the hashes of Kafka's partitioners, so that a partition's keys spread over all
// shards. It chooses the key under RekeyLanePrefix for a forwarded event, so stored data depends on it.
func Shard(key []byte, n int) int { return int(crc32.Checksum(key, castagnoli) % uint32(n)) }
