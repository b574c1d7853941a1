package peers;

import static java.util.stream.Collectors.joining;
import static org.apache.kafka.streams.KeyValue.pair;
import static peers.NexmarkTypes.AUCTION;
import static peers.NexmarkTypes.BID;
import static peers.NexmarkTypes.PERSON;
import static peers.NexmarkTypes.SALE;
import static peers.NexmarkTypes.SELLER;
import static peers.NexmarkTypes.TOP;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Set;
import java.util.stream.Stream;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.KTable;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.SessionWindows;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.kstream.Windowed;
import org.apache.kafka.streams.state.KeyValueStore;
import org.apache.kafka.streams.state.Stores;
import org.apache.kafka.streams.state.WindowStore;
import peers.NexmarkTypes.Auction;
import peers.NexmarkTypes.Bid;
import peers.NexmarkTypes.Person;
import peers.NexmarkTypes.Sale;
import peers.NexmarkTypes.Seller;
import peers.NexmarkTypes.Top;

/**
 * Six queries of examples/nexmark in the DSL. Each returns the updates of a table, whose final values are the query's
 * rows, one per line. A null value deletes a key's rows.
 *
 * <p>Final results would need a suppression buffer, and further events that close the last windows only after every
 * partition's backlog has passed the repartition topic. Updates need neither, and the cache combines most of them.
 */
record NexmarkQueries(StreamsBuilder builder, String personsTopic, String auctionsTopic, String bidsTopic) {

    static final Duration WINDOW = Duration.ofSeconds(10);
    /** Covers the disorder within an input partition. */
    private static final Duration GRACE = Duration.ofSeconds(4);
    /** Covers the whole input, because a repartition topic mixes partitions that can be any distance apart. */
    static final Duration BACKLOG = Duration.ofDays(1);
    private static final Serde<String> STRING = Serdes.String();

    private static final Set<String> STATES = Set.of("OR", "ID", "CA");
    private static final Comparator<Bid> BEST_FIRST = Comparator.comparingLong(Bid::price).reversed()
        .thenComparingLong(Bid::dateTime).thenComparingLong(Bid::bidder).thenComparing(Bid::extra);

    /** A cogroup, because a join of streams without a time bound would search its whole window store for each event. */
    KStream<String, String> q3() {
        var sellers = persons().filter((id, p) -> STATES.contains(p.state())).groupByKey();
        var offers = auctions().filter((id, a) -> a.category() == 10)
            .map((id, a) -> pair(Long.toString(a.seller()), id)).groupByKey(Grouped.with(STRING, STRING));
        return sellers.<Seller>cogroup((id, p, s) -> new Seller(p.name() + "|" + p.city() + "|" + p.state(), s.auctions()))
            .cogroup(offers, (id, auction, s) -> new Seller(s.person(), with(s.auctions(), auction)))
            .aggregate(() -> new Seller("", List.of()), table("sellers", SELLER))
            .toStream().filter((id, s) -> !s.person().isEmpty() && !s.auctions().isEmpty())
            .mapValues(s -> s.auctions().stream().map(auction -> s.person() + "|" + auction).collect(joining("\n")));
    }

    KStream<String, String> q5() {
        var windows = TimeWindows.ofSizeAndGrace(WINDOW, GRACE).advanceBy(Duration.ofSeconds(2));
        return topOfEachWindow(bids().groupByKey().windowedBy(windows).count(windowed("counts", windows, Serdes.Long()))
            .mapValues((w, count) -> new Top(count, List.of(w.window().start() + "|" + w.key() + "|" + count))));
    }

    /** Finds the highest bids of each auction first, so that few records are repartitioned. */
    KStream<String, String> q7() {
        var windows = TimeWindows.ofSizeAndGrace(WINDOW, GRACE);
        return topOfEachWindow(bids().groupByKey().windowedBy(windows).aggregate(() -> new Top(0, List.of()),
            (id, b, top) -> b.price() < top.score() ? top : higher(top, new Top(b.price(),
                List.of(id + "|" + b.price() + "|" + b.bidder() + "|" + b.dateTime() + "|" + b.extra()))),
            windowed("highest", windows, TOP)));
    }

    KStream<String, String> q8() {
        var windows = TimeWindows.ofSizeAndGrace(WINDOW, BACKLOG);
        var offers = auctions().map((id, a) -> pair(Long.toString(a.seller()), id)).groupByKey(Grouped.with(STRING, STRING));
        return persons().groupByKey().<Seller>cogroup((id, p, s) -> new Seller(p.name(), s.auctions()))
            .cogroup(offers, (id, auction, s) -> new Seller(s.person(), List.of(auction)))
            .windowedBy(windows).aggregate(() -> new Seller("", List.of()), windowed("sellers", windows, SELLER))
            .toStream().filter((w, s) -> !s.person().isEmpty() && !s.auctions().isEmpty())
            .map((w, s) -> pair(w.key(), w.key() + "|" + s.person() + "|" + w.window().start()));
    }

    /** Both topics are partitioned by auction, so nothing is repartitioned. */
    KStream<String, String> q9() {
        return auctions().groupByKey().<Sale>cogroup((id, a, s) -> sale(a, s.bids()))
            .cogroup(bids().groupByKey(), (id, b, s) -> sale(s.auction(), with(s.bids(), b)))
            .aggregate(() -> new Sale(null, new ArrayList<>()), table("sales", SALE))
            .toStream().filter((id, s) -> s.auction() != null && !s.bids().isEmpty())
            .mapValues(s -> s.auction().text() + "|" + NexmarkTypes.text(s.bids().get(0)));
    }

    private static Sale sale(Auction a, List<Bid> bids) {
        if (a == null) {
            return new Sale(null, bids);
        }
        bids.removeIf(b -> b.dateTime() < a.dateTime() || b.dateTime() > a.expires());
        return new Sale(a, bids.isEmpty() ? bids : List.of(Collections.min(bids, BEST_FIRST)));
    }

    /** Uses RocksDB, because the in-memory session store searches the sessions of all keys for each event. */
    KStream<String, String> q11() {
        var store = Stores.persistentSessionStore("sessions", WINDOW.plus(BACKLOG));
        return bids().map((id, b) -> pair(Long.toString(b.bidder()), "")).groupByKey(Grouped.with(STRING, STRING))
            .windowedBy(SessionWindows.ofInactivityGapAndGrace(WINDOW, BACKLOG)).count(Materialized.as(store))
            .toStream().map((w, count) -> {
                String bounds = w.window().start() + "|" + (w.window().end() + WINDOW.toMillis());
                return pair(w.key() + "|" + bounds, count == null ? null : w.key() + "|" + count + "|" + bounds);
            });
    }

    /** A key's score never falls, so the highest of all updates is the highest of the final values. */
    private static KStream<String, String> topOfEachWindow(KTable<Windowed<String>, Top> tops) {
        return tops.toStream().groupBy((w, top) -> Long.toString(w.window().start()), Grouped.with(STRING, TOP))
            .reduce(NexmarkQueries::higher, table("top", TOP))
            .toStream().mapValues(top -> String.join("\n", top.rows()));
    }

    private static Top higher(Top a, Top b) {
        if (a.score() != b.score()) {
            return a.score() > b.score() ? a : b;
        }
        return new Top(a.score(), Stream.concat(a.rows().stream(), b.rows().stream()).distinct().toList());
    }

    private static <T> List<T> with(List<T> list, T last) {
        List<T> longer = new ArrayList<>(list);
        longer.add(last);
        return longer;
    }

    private KStream<String, Person> persons() {
        return builder.stream(personsTopic, Consumed.with(STRING, PERSON));
    }

    private KStream<String, Auction> auctions() {
        return builder.stream(auctionsTopic, Consumed.with(STRING, AUCTION));
    }

    private KStream<String, Bid> bids() {
        return builder.stream(bidsTopic, Consumed.with(STRING, BID));
    }

    private static <V> Materialized<String, V, KeyValueStore<Bytes, byte[]>> table(String name, Serde<V> values) {
        return Materialized.<String, V>as(Stores.inMemoryKeyValueStore(name)).withKeySerde(STRING).withValueSerde(values);
    }

    static <V> Materialized<String, V, WindowStore<Bytes, byte[]>> windowed(String name, TimeWindows windows, Serde<V> values) {
        var store = Stores.inMemoryWindowStore(name, WINDOW.plusMillis(windows.gracePeriodMs()), WINDOW, false);
        return Materialized.<String, V>as(store).withKeySerde(STRING).withValueSerde(values);
    }
}
