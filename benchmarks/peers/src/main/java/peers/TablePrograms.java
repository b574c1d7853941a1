package peers;

import java.time.Duration;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Joined;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.KTable;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.state.BuiltInDslStoreSuppliers;

/** The counterparts of the Go package tablejobs, and of the job with tables in package differential. */
record TablePrograms(StreamsBuilder builder, Properties settings, String input, String output) {

    private static final Serde<String> STRING = Serdes.String();
    private static final Serde<Order> ORDER = Programs.json(Order.class);
    private static final Serde<Customer> CUSTOMER = Programs.json(Customer.class);
    private static final Serde<Sale> SALE = Programs.json(Sale.class);
    private static final Serde<WindowKey> WINDOW_KEY = Programs.json(WindowKey.class);

    // The components are named like the JSON fields.
    record Order(long ID, String Customer, long Cents) {}

    record Customer(String Name, String Region) {}

    record Sale(Order Order, Customer Customer) {}

    record WindowKey(String Key, String Start, String End) {}

    void lookup() {
        tune();
        ordersByCustomer().leftJoin(customers(), Sale::new, Joined.with(STRING, ORDER, CUSTOMER)).to(output, Produced.with(STRING, SALE));
    }

    /** Repartitions only the keys. */
    void updatingCount() {
        tune();
        ordersByCustomer().mapValues(order -> "").groupByKey(Grouped.with(STRING, STRING))
            .windowedBy(TimeWindows.ofSizeAndGrace(Duration.ofMinutes(1), Duration.ofDays(1))).count().toStream()
            .map((w, count) -> KeyValue.pair(new WindowKey(w.key(), w.window().startTime().toString(), w.window().endTime().toString()), count.toString()))
            .to(output, Produced.with(WINDOW_KEY, STRING));
    }

    /** Repartitions the whole purchase, as the Go job does. */
    void nestedTotal() {
        tune();
        builder.stream(input, Consumed.with(Serdes.ByteArray(), Purchase.SERDE))
            .groupBy((id, purchase) -> purchase.customer().id(), Grouped.with(STRING, Purchase.SERDE))
            .aggregate(() -> 0L, (customer, purchase, sum) -> sum + purchase.cents(), Materialized.with(STRING, Serdes.Long()))
            .toStream().mapValues(total -> total.toString()).to(output, NexmarkTypes.RESULTS);
    }

    void foreignKeyJoin() {
        tune();
        joinOrders(customers());
    }

    /** Reads the customers from OUTPUT-customers. */
    void changingJoin() {
        tune();
        joinOrders(builder.table(output + "-customers", Consumed.with(STRING, CUSTOMER)));
    }

    /** Does not store the results, because nothing reads them. */
    private void joinOrders(KTable<String, Customer> customers) {
        orders().join(customers, TablePrograms::foreignKey, Sale::new).toStream().to(output, Produced.with(STRING, SALE));
    }

    /** Writes the join to OUTPUT, and its sums by region to OUTPUT-revenue. */
    void revenue() {
        tune();

        // With the cache, Kafka Streams 4.4 can keep a result for ever. An order joins a new customer in the cache, and if
        // that customer is deleted before the next commit, the cache forwards neither change.
        settings.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0L);

        // So can its inner join. It discards a retraction if the order has changed again
        // meanwhile, and that change gets no answer if it has no customer either. The left join answers every change.
        KTable<String, Sale> sales = orders().leftJoin(customers(), TablePrograms::foreignKey, Sale::new, Materialized.with(STRING, SALE))
            .filter((id, sale) -> sale.Customer() != null);
        sales.toStream().to(output, Produced.with(STRING, SALE));

        // Kafka Streams keeps an empty group. All amounts are positive, so only that has the sum 0.
        sales.groupBy((id, sale) -> KeyValue.pair(sale.Customer().Region(), sale.Order().Cents()), Grouped.with(STRING, Serdes.Long()))
            .reduce(Long::sum, (sum, cents) -> sum - cents).toStream()
            .mapValues(sum -> sum == 0 ? null : sum.toString()).to(output + "-revenue", NexmarkTypes.RESULTS);
    }

    /** Keeps all stores in memory, including a join's subscriptions, and writes no changelog for a table that has a topic. */
    private void tune() {
        settings.put(StreamsConfig.DSL_STORE_SUPPLIERS_CLASS_CONFIG, BuiltInDslStoreSuppliers.InMemoryDslStoreSuppliers.class);
        settings.put(StreamsConfig.TOPOLOGY_OPTIMIZATION_CONFIG, StreamsConfig.REUSE_KTABLE_SOURCE_TOPICS);
    }

    private static String foreignKey(Order order) {
        return order.Customer().isEmpty() ? null : order.Customer();
    }

    private KStream<String, Order> ordersByCustomer() {
        return builder.stream(input, Consumed.with(Serdes.ByteArray(), ORDER)).selectKey((id, order) -> order.Customer());
    }

    private KTable<String, Order> orders() {
        return builder.table(input, Consumed.with(STRING, ORDER));
    }

    private KTable<String, Customer> customers() {
        return builder.table(input + "-customers", Consumed.with(STRING, CUSTOMER));
    }
}
