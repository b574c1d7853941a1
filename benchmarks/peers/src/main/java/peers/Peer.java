package peers;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;

/** The command protocol and the client settings that all peers share. */
final class Peer {

    /** Consumer settings for throughput, also over a slow link. */
    static final Map<String, Object> TUNED_CONSUMER = Map.of(
        "max.poll.records", 100_000,
        "fetch.max.bytes", 64 << 20,
        "max.partition.fetch.bytes", 16 << 20,
        "receive.buffer.bytes", -1); // sized by the operating system, as in Go; the default is 64 KiB

    private Peer() {}

    /** Producer settings for throughput. Each batch is allocated in full, so batches shrink with more partitions. */
    static Map<String, Object> tunedProducer(int partitions) {
        return Map.of(
            "retry.backoff.ms", 1, // the default waits 100 ms after each CONCURRENT_TRANSACTIONS error
            "retry.backoff.max.ms", 10,
            "batch.size", (4 << 20) / Math.max(partitions, 4),
            "linger.ms", 0,
            "send.buffer.bytes", -1,
            "buffer.memory", 256L << 20,
            "max.request.size", 16 << 20);
    }

    /** Handles one command. */
    interface CommandHandler {
        void handle(String[] words) throws Exception;
    }

    /** Handles the commands on standard input, one per line, and exits at its end. */
    static void listen(CommandHandler peer) {
        try {
            BufferedReader commands = new BufferedReader(new InputStreamReader(System.in));
            for (String line = commands.readLine(); line != null; line = commands.readLine()) {
                peer.handle(line.split(" "));
            }
        } catch (Throwable e) {
            fail(e);
        }
        System.exit(0); // the parent is gone, so do not wait for other threads
    }

    /** Prints an unexpected error and exits the JVM. Any thread may call it. */
    static void fail(Throwable e) {
        e.printStackTrace();
        System.exit(1);
    }

    static IllegalArgumentException unknown(String[] words) {
        return new IllegalArgumentException("unknown command: " + String.join(" ", words));
    }

    static synchronized void respond(String line) {
        System.out.println(line);
        System.out.flush();
    }
}
