package peers;

import static org.apache.kafka.streams.StreamsConfig.consumerPrefix;
import static org.apache.kafka.streams.StreamsConfig.mainConsumerPrefix;
import static org.apache.kafka.streams.StreamsConfig.producerPrefix;

import java.nio.ByteBuffer;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.CloseOptions;
import org.apache.kafka.streams.CloseOptions.GroupMembershipOperation;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.LagInfo;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.TaskMetadata;
import org.apache.kafka.streams.ThreadMetadata;
import org.apache.kafka.streams.Topology;
import org.apache.kafka.streams.processor.api.ContextualProcessor;
import org.apache.kafka.streams.processor.api.ProcessorContext;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.RocksDBConfigSetter;
import org.apache.kafka.streams.state.Stores;
import org.rocksdb.BlockBasedTableConfig;
import org.rocksdb.Cache;
import org.rocksdb.IndexType;
import org.rocksdb.LRUCache;
import org.rocksdb.Options;
import org.rocksdb.WriteBufferManager;

/**
 * One Kafka Streams instance with RocksDB, exactly_once_v2 and one standby replica. It counts the events of
 * each key, and its state directory outlives it. The Go package localstate explains the settings. It reads
 * one command per line from the standard input:
 *
 * <pre>
 *   ping            answered by "pong"
 *   start SETTINGS  answered by "started"; SETTINGS are the fields of {@link Settings}, in their order
 *   status MAX_LAG  answered by "status ACTIVE_TASKS WARM_STANDBY_TASKS"
 *   stop            answered by "stopped"
 * </pre>
 */
public final class StatePeer {

    private static final String STORE = "store";
    /** An event has an output if this byte of its value is not 0. The output is the new state up to this byte. */
    private static final int OUTPUT_FLAG = 16;
    private static final String BUDGET_CONFIG = "peer.memory.budget";

    private record Settings(String application, String input, String output, int partitions, int threads, int commitMs,
        int heartbeatMs, int sessionMs, long memoryBudget, boolean staticMember, boolean smallHeap, Path directory) {

        static Settings parse(String[] w) {
            return new Settings(w[1], w[2], w[3], Integer.parseInt(w[4]), Integer.parseInt(w[5]), Integer.parseInt(w[6]),
                Integer.parseInt(w[7]), Integer.parseInt(w[8]), Long.parseLong(w[9]), Boolean.parseBoolean(w[10]), Boolean.parseBoolean(w[11]),
                Path.of(String.join(" ", Arrays.copyOfRange(w, 12, w.length))));
        }
    }

    private final String brokers;
    private Settings settings;
    private KafkaStreams streams;

    private StatePeer(String brokers) {
        this.brokers = brokers;
    }

    public static void main(String[] args) {
        StatePeer peer = new StatePeer(args[0]);
        Peer.listen(words -> Peer.respond(switch (words[0]) {
            case "ping" -> "pong";
            case "start" -> peer.start(Settings.parse(words));
            case "status" -> peer.status(Long.parseLong(words[1]));
            case "stop" -> peer.stop();
            default -> throw Peer.unknown(words);
        }));
    }

    private String start(Settings s) {
        settings = s;
        var store = Stores.keyValueStoreBuilder(Stores.persistentKeyValueStore(STORE), Serdes.ByteArray(), Serdes.ByteArray());
        Topology topology = new Topology()
            .addSource("events", new ByteArrayDeserializer(), new ByteArrayDeserializer(), s.input)
            .addProcessor("count", Count::new, "events")
            .addStateStore(store.withCachingEnabled(), "count")
            .addSink("outputs", s.output, new ByteArraySerializer(), new ByteArraySerializer(), "count");
        streams = StreamsApplication.create(topology, properties(s));
        streams.start();
        return "started";
    }

    private Properties properties(Settings s) {
        Properties p = StreamsApplication.properties(brokers, s.application, s.directory, s.partitions, s.commitMs);
        p.put(StreamsConfig.NUM_STREAM_THREADS_CONFIG, s.threads);
        p.put(StreamsConfig.NUM_STANDBY_REPLICAS_CONFIG, 1);
        p.put(StreamsConfig.TRANSACTIONAL_STATE_STORES_CONFIG, true); // otherwise a crash wipes the store
        p.put(StreamsConfig.ROCKSDB_CONFIG_SETTER_CLASS_CONFIG, BoundedMemory.class);
        p.put(BUDGET_CONFIG, s.memoryBudget);
        p.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, s.memoryBudget / 4);
        p.put(StreamsConfig.POLL_MS_CONFIG, 20);
        p.put(mainConsumerPrefix("heartbeat.interval.ms"), s.heartbeatMs);
        p.put(mainConsumerPrefix("session.timeout.ms"), s.sessionMs);
        // The successor of a crashed instance cannot fence its producer, and waits for its transaction to time out.
        p.put(producerPrefix("transaction.timeout.ms"), s.sessionMs - 1000);
        if (s.staticMember) {
            p.put(mainConsumerPrefix("group.instance.id"), "member");
        }
        if (s.smallHeap) {
            p.put(consumerPrefix("max.poll.records"), 5000);
            p.put(consumerPrefix("max.partition.fetch.bytes"), 1 << 20);
            p.put(producerPrefix("batch.size"), 64 << 10);
            p.put(producerPrefix("buffer.memory"), 16L << 20);
        }
        return p;
    }

    private String status(long maxLag) {
        int active = 0;
        int warm = 0;
        if (streams.state() == KafkaStreams.State.RUNNING) {
            Map<Integer, LagInfo> lags = streams.allLocalStorePartitionLags().getOrDefault(STORE, Map.of());
            for (ThreadMetadata thread : streams.metadataForLocalThreads()) {
                active += thread.activeTasks().size();
                for (TaskMetadata standby : thread.standbyTasks()) {
                    LagInfo lag = lags.get(standby.taskId().partition());
                    if (lag != null && lag.offsetLag() <= maxLag) {
                        warm++;
                    }
                }
            }
        }
        return "status " + active + " " + warm;
    }

    private String stop() {
        var membership = settings.staticMember ? GroupMembershipOperation.REMAIN_IN_GROUP : GroupMembershipOperation.LEAVE_GROUP;
        if (!streams.close(CloseOptions.timeout(Duration.ofMinutes(1)).withGroupMembershipOperation(membership))) {
            throw new IllegalStateException("Kafka Streams did not stop within a minute");
        }
        return "stopped";
    }

    /** Gives all stores one block cache, which also pays for their memtables, indexes and Bloom filters. */
    public static final class BoundedMemory implements RocksDBConfigSetter {
        private static Cache cache;
        private static WriteBufferManager writeBuffers;

        @Override
        public void setConfig(String store, Options options, Map<String, Object> configs) {
            long budget = (Long) configs.get(BUDGET_CONFIG);
            synchronized (BoundedMemory.class) {
                if (cache == null) {
                    cache = new LRUCache(budget, 2, false, 0.5); // few shards, so that a large filter block fits into one
                    writeBuffers = new WriteBufferManager(budget / 2, cache);
                }
            }
            var table = (BlockBasedTableConfig) options.tableFormatConfig();
            table.setBlockCache(cache);
            table.setCacheIndexAndFilterBlocks(true);
            table.setCacheIndexAndFilterBlocksWithHighPriority(true);
            // Without partitioning, the index and filter of a large file are evicted and read again as a whole.
            table.setIndexType(IndexType.kTwoLevelIndexSearch);
            table.setPartitionFilters(true);
            table.setPinTopLevelIndexAndFilter(true);
            options.setTableFormatConfig(table);
            options.setWriteBufferManager(writeBuffers);
        }

        @Override
        public void close(String store, Options options) {} // other stores use the cache
    }

    private static final class Count extends ContextualProcessor<byte[], byte[], byte[], byte[]> {
        private KeyValueStore<byte[], byte[]> store;

        @Override
        public void init(ProcessorContext<byte[], byte[]> context) {
            super.init(context);
            store = context.getStateStore(STORE);
        }

        @Override
        public void process(Record<byte[], byte[]> event) {
            byte[] before = store.get(event.key());
            byte[] after = event.value().clone();
            ByteBuffer.wrap(after).putLong(before == null ? 1 : ByteBuffer.wrap(before).getLong() + 1);
            store.put(event.key(), after);
            if (after[OUTPUT_FLAG] != 0) {
                context().forward(event.withValue(Arrays.copyOf(after, OUTPUT_FLAG)));
            }
        }
    }
}
