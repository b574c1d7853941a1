package peers;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Function;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.kstream.Produced;

/**
 * The events and states of {@link NexmarkQueries}, with their serdes. All are ASCII text whose fields are separated by
 * '|', as in examples/nexmark. As there, every integer of an input is parsed. A substring is a copy in Java but not in Go,
 * so only the strings that a query uses are extracted.
 */
final class NexmarkTypes {

    private NexmarkTypes() {}

    record Person(String name, String city, String state) {}

    /** text has all fields. */
    record Auction(long id, long dateTime, long expires, long seller, long category, String text) {}

    record Bid(long auction, long bidder, long price, long dateTime, String extra) {}

    /** The fields of a person that a result needs, or "" if the person has not arrived, and the person's auctions. */
    record Seller(String person, List<String> auctions) {}

    /** The rows with the highest score. */
    record Top(long score, List<String> rows) {}

    /** An auction and at most its best bid. Until the auction arrives, it is null, and all bids are kept. */
    record Sale(Auction auction, List<Bid> bids) {}

    static final Produced<String, String> RESULTS = Produced.with(Serdes.String(), Serdes.String());

    static final Serde<Person> PERSON = serde(null, NexmarkTypes::person);
    static final Serde<Auction> AUCTION = serde(Auction::text, NexmarkTypes::auction);
    static final Serde<Bid> BID = serde(null, f -> new Bid(f.number(), f.number(), f.number(), f.skip(2).number(), f.text()));

    static final Serde<Seller> SELLER = serde(s -> s.person() + lines(s.auctions()), f -> new Seller(f.line(), f.lines()));
    static final Serde<Top> TOP = serde(t -> t.score() + lines(t.rows()), f -> new Top(Long.parseLong(f.line()), f.lines()));
    static final Serde<Sale> SALE = serde(NexmarkTypes::text, NexmarkTypes::sale);

    static String text(Bid b) {
        return b.auction() + "|" + b.bidder() + "|" + b.price() + "|" + b.dateTime() + "|" + b.extra();
    }

    private static String text(Sale s) {
        StringBuilder text = new StringBuilder(1024).append(s.auction() == null ? "" : s.auction().text());
        s.bids().forEach(b -> text.append('\n').append(text(b)));
        return text.toString();
    }

    private static Person person(Fields f) {
        Person person = new Person(f.checkNumber().text(), f.skip(2).text(), f.text());
        f.checkNumber();
        return person;
    }

    private static Auction auction(Fields f) {
        long id = f.number();
        f.skip(2).checkNumber().checkNumber();
        return new Auction(id, f.number(), f.number(), f.number(), f.number(), f.all);
    }

    /** Skips the unused integers, which were checked in the input. */
    private static Auction storedAuction(Fields f) {
        return new Auction(f.number(), f.skip(4).number(), f.number(), f.number(), f.number(), f.all);
    }

    private static Sale sale(Fields f) {
        String auction = f.line();
        List<Bid> bids = new ArrayList<>(2);
        while (f.hasMore()) {
            bids.add(new Bid(f.number(), f.number(), f.number(), f.number(), f.line()));
        }
        return new Sale(auction.isEmpty() ? null : storedAuction(new Fields(auction)), bids);
    }

    private static String lines(List<String> lines) {
        return lines.isEmpty() ? "" : "\n" + String.join("\n", lines);
    }

    /** format is null for a type that is only read. */
    private static <T> Serde<T> serde(Function<T, String> format, Function<Fields, T> parse) {
        return Serdes.serdeFrom(
            (topic, value) -> value == null ? null : format.apply(value).getBytes(ISO_8859_1),
            (topic, data) -> data == null ? null : parse.apply(new Fields(new String(data, ISO_8859_1))));
    }

    /** Reads a text from its start. */
    private static final class Fields {
        final String all;
        private int next;

        Fields(String all) {
            this.all = all;
        }

        boolean hasMore() {
            return next <= all.length();
        }

        /** Moves past the next separator, and returns its position. */
        private int pass(char separator) {
            int end = all.indexOf(separator, next);
            next = (end < 0 ? all.length() : end) + 1;
            return next - 1;
        }

        Fields skip(int fields) {
            for (int i = 0; i < fields; i++) {
                pass('|');
            }
            return this;
        }

        /** Parses an integer that no query uses. */
        Fields checkNumber() {
            number();
            return this;
        }

        long number() {
            return Long.parseLong(all, next, pass('|'), 10);
        }

        String text() {
            return all.substring(next, pass('|'));
        }

        String line() {
            return all.substring(next, pass('\n'));
        }

        List<String> lines() {
            List<String> lines = new ArrayList<>();
            while (hasMore()) {
                lines.add(line());
            }
            return lines;
        }
    }
}
