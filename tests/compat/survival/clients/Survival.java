import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.common.exception.CompactedException;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import java.util.Scanner;
import java.util.concurrent.Executors;

/** An application that uses jetcd. ../application.py describes its input and output. */
public class Survival {
  static final Client client = Client.builder()
      .endpoints("http://127.0.0.1:2379").user(bytes("app")).password(bytes("secret")).build();

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  static void watch(String key, long revision) {
    var listener = Watch.listener(
        response -> response.getEvents().forEach(
            event -> System.out.println(key + " " + event.getKeyValue().getVersion())),
        // The library also reports the errors after which it resumes the watch.
        error -> (error instanceof CompactedException ? System.out : System.err)
            .println(key + " failed " + error),
        () -> System.out.println(key + " failed closed by the library"));
    var option = WatchOption.builder().withRevision(revision).build();
    client.getWatchClient().watch(bytes(key), option, listener);
  }

  static void write() {
    try {
      var response = client.getKVClient().put(bytes("login"), bytes("")).get(5, SECONDS);
      System.out.println("login " + response.getHeader().getRevision());
    } catch (Exception error) {
      System.err.println("put: " + error);
    }
  }

  static void holdLease(long ttl) throws Exception {
    long id = client.getLeaseClient().grant(ttl).get().getID();
    System.out.println("lease " + id);
    client.getLeaseClient().keepAlive(id, Observers.observer(response -> {}));
  }

  public static void main(String[] args) throws Exception {
    watch("quiet", Long.parseLong(args[0]));
    watch("busy", Long.parseLong(args[0]));
    Executors.newScheduledThreadPool(1).scheduleWithFixedDelay(Survival::write, 0, 3, SECONDS);
    for (var input = new Scanner(System.in); input.hasNextLong(); ) {
      holdLease(input.nextLong());
    }
    System.exit(0);
  }
}
