package peers;

import java.time.Duration;
import java.util.Map;
import org.apache.kafka.clients.consumer.Consumer;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.streams.processor.internals.DefaultKafkaClientSupplier;

/** Holds back an application's input until it is opened, so that no event is processed before the clock starts. */
final class InputGate extends DefaultKafkaClientSupplier {

    private volatile boolean open;

    /** All tasks must be running, because this also resumes the partitions that Kafka Streams has paused. */
    void open() {
        open = true;
    }

    @Override
    public Consumer<byte[], byte[]> getConsumer(Map<String, Object> config) {
        return new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer()) {
            private boolean resumed;

            @Override
            public ConsumerRecords<byte[], byte[]> poll(Duration timeout) {
                if (!open) {
                    pause(assignment());
                    var early = super.poll(Duration.ofMillis(5)); // from partitions that this call was assigned
                    early.partitions().forEach(p -> seek(p, early.records(p).get(0).offset()));
                    return ConsumerRecords.empty();
                }
                if (!resumed) {
                    resume(assignment());
                    resumed = true;
                }
                return super.poll(timeout);
            }
        };
    }
}
