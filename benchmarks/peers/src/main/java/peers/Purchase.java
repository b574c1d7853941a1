package peers;

import java.time.Instant;
import java.util.List;
import org.apache.kafka.common.serialization.Serde;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.PropertyNamingStrategies;
import tools.jackson.databind.cfg.DateTimeFeature;

/** The counterpart of Purchase in the Go package tablejobs. A field that it lacks fails the run. */
record Purchase(String orderId, Instant createdAt, Instant paidAt, String currency, String coupon, Buyer customer, Address shipping,
                List<Item> items, List<String> tags) {

    record Buyer(String id, String name, String email, boolean verified) {}

    record Address(String street, String city, String postalCode, String country, Location location) {}

    record Location(double lat, double lon) {}

    record Item(String sku, String title, long quantity, double unitPrice, double taxRate) {}

    static final Serde<Purchase> SERDE = Programs.json(mapper(), Purchase.class);

    long cents() {
        long sum = 0;
        for (Item item : items) {
            sum += item.quantity() * Math.round(100 * item.unitPrice());
        }
        return sum;
    }

    private static ObjectMapper mapper() {
        return Programs.fastMapper()
            .enable(DateTimeFeature.WRITE_DATES_AS_TIMESTAMPS)
            .propertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE)
            .build();
    }
}
