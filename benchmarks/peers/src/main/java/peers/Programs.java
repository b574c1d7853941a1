package peers;

import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.format.DateTimeFormatter;
import java.time.format.DateTimeFormatterBuilder;
import java.util.function.BiFunction;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.kstream.Repartitioned;
import org.apache.kafka.streams.kstream.SlidingWindows;
import org.apache.kafka.streams.kstream.Suppressed;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.processor.api.Processor;
import org.apache.kafka.streams.processor.api.ProcessorContext;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.Stores;
import tools.jackson.core.StreamWriteFeature;
import tools.jackson.core.json.JsonFactory;
import tools.jackson.core.util.JsonRecyclerPools;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.json.JsonMapper;

/** The counterparts of the Go packages programs and latency, apart from {@link AccountPrograms} and the Nexmark queries. */
record Programs(StreamsBuilder builder, String input, String output) {

    static final String STORE = "store";
    private static final Serde<byte[]> BYTES = Serdes.ByteArray();
    private static final Serde<Bid> BID = json(Bid.class);
    private static final Serde<Payment> PAYMENT = json(Payment.class);

    // As in the Go package programs.
    private static final Duration COUNT_WINDOW = Duration.ofSeconds(1);
    private static final Duration COUNT_WAIT = Duration.ofSeconds(5);

    // As in the Go package backlog.
    private static final Duration SLIDING_DIFFERENCE = Duration.ofSeconds(10);

    /** Writes a fraction of a second without trailing zeros, as Go does. */
    private static final DateTimeFormatter GO_TIME = new DateTimeFormatterBuilder().appendInstant(-1).toFormatter();

    // The components are named like the JSON fields.
    record Bid(long Auction, long Bidder, long Price, String Channel, String URL, long DateTime, String Extra) {}

    record Payment(String Account, long Cents) {}

    record Sum(long Key, String Start, String End, long Value) {}

    record Count(String Key, String Start, String End, long Value) {}

    void copy() {
        source(BYTES).to(output, Produced.with(BYTES, BYTES));
    }

    /** Keeps each key's last event, with the count of its events in the first eight bytes. */
    void fold() {
        addStore(builder, BYTES, BYTES);
        source(BYTES).process(() -> new Fold<byte[], byte[], byte[]>((before, event) -> {
            byte[] after = event.clone();
            ByteBuffer.wrap(after).putLong(before == null ? 1 : ByteBuffer.wrap(before).getLong() + 1);
            return after;
        }), STORE);
    }

    /** Counts each customer's orders, like the README's loop. The counts are only in the changelog, as decimal text. */
    void count() {
        addStore(builder, BYTES, Serdes.String());
        source(BYTES).process(() -> new Fold<byte[], byte[], String>(
            (before, order) -> Long.toString(before == null ? 1 : Long.parseLong(before) + 1)), STORE);
    }

    /** Counts each customer's orders, and makes every third one free. The counts are decimal text, as in Go. */
    void readmeFold() {
        addStore(builder, BYTES, Serdes.String());
        source(BYTES).process(Discounts::new, STORE).to(output, Produced.with(BYTES, BYTES));
    }

    /** Uses suppress, because EmitStrategy.onWindowClose looks for closed windows only once a second. */
    void finalCount() {
        var windows = TimeWindows.ofSizeAndGrace(COUNT_WINDOW, COUNT_WAIT);
        var store = Stores.inMemoryWindowStore(STORE, COUNT_WINDOW.plus(COUNT_WAIT), COUNT_WINDOW, false);
        source(PAYMENT).groupBy((id, p) -> p.Account(), Grouped.with(Serdes.String(), PAYMENT)).windowedBy(windows)
            .count(Materialized.<String, Long>as(store).withKeySerde(Serdes.String()))
            .suppress(Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded()))
            .toStream().map((w, count) -> KeyValue.pair(w.key(),
                new Count(w.key(), w.window().startTime().toString(), w.window().endTime().toString(), count)))
            .to(output, Produced.with(Serdes.String(), json(Count.class)));
    }

    /**
     * Uses suppress, like {@link #finalCount}, and the cache combines a window's updates between two commits. The store is RocksDB,
     * because the one in memory finds a key's windows by visiting the start times of all keys.
     */
    void slidingCount() {
        var windows = SlidingWindows.ofTimeDifferenceAndGrace(SLIDING_DIFFERENCE, COUNT_WAIT);
        var store = Stores.persistentTimestampedWindowStore(STORE, SLIDING_DIFFERENCE.multipliedBy(2).plus(COUNT_WAIT), SLIDING_DIFFERENCE, false);
        builder.stream(input, Consumed.with(Serdes.String(), PAYMENT)).groupByKey().windowedBy(windows)
            .count(Materialized.<String, Long>as(store).withKeySerde(Serdes.String()))
            .suppress(Suppressed.untilWindowCloses(Suppressed.BufferConfig.unbounded()))
            .toStream().map((w, count) -> KeyValue.pair(w.key(),
                new Count(w.key(), GO_TIME.format(w.window().startTime()), GO_TIME.format(w.window().endTime()), count)))
            .to(output, Produced.with(Serdes.String(), json(Count.class)));
    }

    /** The cache leaves out some of the balances between two commits, as the Go job does. */
    void runningTotal() {
        writeBalances(source(PAYMENT));
    }

    /** Has a source, ten steps that each group the payments by another key and count them, and the running total. */
    void twelveSteps() {
        KStream<String, Payment> payments = source(PAYMENT).selectKey((id, p) -> p.Account());
        for (int i = 0; i < 10; i++) {
            String name = "count-" + i;
            builder.addStateStore(Stores.keyValueStoreBuilder(Stores.inMemoryKeyValueStore(name), Serdes.String(), Serdes.Long()).withCachingEnabled());
            payments = payments.selectKey((key, p) -> name + p.Account())
                .repartition(Repartitioned.with(Serdes.String(), PAYMENT))
                .process(() -> new CountAndForward(name), name);
        }
        writeBalances(payments);
    }

    private void writeBalances(KStream<?, Payment> payments) {
        var store = Materialized.<String, Long>as(Stores.inMemoryKeyValueStore(STORE)).withKeySerde(Serdes.String()).withValueSerde(Serdes.Long());
        payments.groupBy((id, p) -> p.Account(), Grouped.with(Serdes.String(), PAYMENT))
            .aggregate(() -> 0L, (account, p, sum) -> sum + p.Cents(), store)
            .toStream().mapValues(balance -> balance.toString()).to(output, NexmarkTypes.RESULTS);
    }

    /** Writes updates, like {@link NexmarkQueries}. */
    void sumByBidder() {
        var windows = TimeWindows.ofSizeAndGrace(NexmarkQueries.WINDOW, NexmarkQueries.BACKLOG);
        source(BID).groupBy((auction, b) -> Long.toString(b.Bidder()), Grouped.with(Serdes.String(), BID)).windowedBy(windows)
            .aggregate(() -> 0L, (bidder, b, sum) -> sum + b.Price(), NexmarkQueries.windowed(STORE, windows, Serdes.Long()))
            .toStream().map((w, sum) -> KeyValue.pair(w.key() + "|" + w.window().start(),
                new Sum(Long.parseLong(w.key()), w.window().startTime().toString(), w.window().endTime().toString(), sum)))
            .to(output, Produced.with(Serdes.String(), json(Sum.class)));
    }

    private <V> KStream<byte[], V> source(Serde<V> values) {
        return builder.stream(input, Consumed.with(BYTES, values));
    }

    /** The cache combines a key's changes between two commits. */
    static <K, S> void addStore(StreamsBuilder builder, Serde<K> keys, Serde<S> states) {
        builder.addStateStore(Stores.keyValueStoreBuilder(Stores.inMemoryKeyValueStore(STORE), keys, states).withCachingEnabled());
    }

    static <T> Serde<T> json(Class<T> type) {
        return json(fastMapper().build(), type);
    }

    /** Returns a builder with settings that are faster than Jackson's defaults. An unknown field fails the run. */
    static JsonMapper.Builder fastMapper() {
        var factory = JsonFactory.builder()
            .recyclerPool(JsonRecyclerPools.threadLocalPool())
            .enable(StreamWriteFeature.USE_FAST_DOUBLE_WRITER)
            .build();
        return JsonMapper.builder(factory)
            .disable(DeserializationFeature.FAIL_ON_TRAILING_TOKENS)
            .enable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES);
    }

    static <T> Serde<T> json(ObjectMapper mapper, Class<T> type) {
        var writer = mapper.writerFor(type);
        var reader = mapper.readerFor(type);
        return Serdes.serdeFrom(
            (topic, value) -> value == null ? null : writer.writeValueAsBytes(value),
            (topic, data) -> data == null ? null : reader.readValue(data));
    }

    private static final class Discounts implements Processor<byte[], byte[], byte[], byte[]> {
        private static final byte[] FREE = "free ".getBytes(StandardCharsets.UTF_8);

        private ProcessorContext<byte[], byte[]> context;
        private KeyValueStore<byte[], String> counts;

        @Override
        public void init(ProcessorContext<byte[], byte[]> context) {
            this.context = context;
            counts = context.getStateStore(STORE);
        }

        @Override
        public void process(Record<byte[], byte[]> order) {
            String before = counts.get(order.key());
            long count = before == null ? 1 : Long.parseLong(before) + 1;
            counts.put(order.key(), Long.toString(count));
            if (count % 3 == 0) {
                byte[] discount = ByteBuffer.allocate(FREE.length + order.value().length).put(FREE).put(order.value()).array();
                context.forward(order.withValue(discount));
            }
        }
    }

    private static final class CountAndForward implements Processor<String, Payment, String, Payment> {
        private final String storeName;
        private ProcessorContext<String, Payment> context;
        private KeyValueStore<String, Long> counts;

        CountAndForward(String storeName) {
            this.storeName = storeName;
        }

        @Override
        public void init(ProcessorContext<String, Payment> context) {
            this.context = context;
            counts = context.getStateStore(storeName);
        }

        @Override
        public void process(Record<String, Payment> payment) {
            Long before = counts.get(payment.key());
            counts.put(payment.key(), before == null ? 1 : before + 1);
            context.forward(payment);
        }
    }

    private static final class Fold<K, V, S> implements Processor<K, V, K, S> {
        private final BiFunction<S, V, S> next;
        private KeyValueStore<K, S> store;

        Fold(BiFunction<S, V, S> next) {
            this.next = next;
        }

        @Override
        public void init(ProcessorContext<K, S> context) {
            store = context.getStateStore(STORE);
        }

        @Override
        public void process(Record<K, V> event) {
            store.put(event.key(), next.apply(store.get(event.key()), event.value()));
        }
    }
}
