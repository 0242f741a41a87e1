import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.election.LeaderKey;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.LeaseOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;

/** Exercises the etcd API through jetcd, whose own test suite requires containers. */
class Jetcd {
  static int passed = 0;
  static int failed = 0;

  interface Check {
    void run(Client client) throws Exception;
  }

  static void check(String name, Client client, Check check) {
    try {
      check.run(client);
      passed++;
    } catch (Exception | AssertionError error) {
      failed++;
      System.out.println("FAILED " + name + ": " + error);
    }
  }

  static void equal(Object found, Object expected) {
    if (!found.equals(expected)) {
      throw new AssertionError("found " + found + " instead of " + expected);
    }
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  static <T> T wait(CompletableFuture<T> future) throws Exception {
    return future.get(20, TimeUnit.SECONDS);
  }

  public static void main(String[] endpoints) throws Exception {
    try (Client client = Client.builder().endpoints(endpoints).build()) {
      check("keys", client, Jetcd::keys);
      check("transactions", client, Jetcd::transactions);
      check("watches", client, Jetcd::watches);
      check("errors", client, Jetcd::errors);
      check("leases", client, Jetcd::leases);
      check("locks", client, Jetcd::locks);
      check("elections", client, Jetcd::elections);
      check("maintenance", client, Jetcd::maintenance);
    }
    System.out.println(passed + " passed, " + failed + " failed");
    System.exit(failed == 0 ? 0 : 1);
  }

  static void keys(Client client) throws Exception {
    var keys = client.getKVClient();
    var first = wait(keys.put(bytes("k/1"), bytes("1")));
    var previous = PutOption.builder().withPrevKV().build();
    var second = wait(keys.put(bytes("k/1"), bytes("2"), previous));
    equal(second.getPrevKv().getValue(), bytes("1"));
    equal(second.getHeader().getRevision(), first.getHeader().getRevision() + 1);
    wait(keys.put(bytes("k/2"), bytes("")));
    var all = GetOption.builder().isPrefix(true).build();
    var rows = wait(keys.get(bytes("k/"), all));
    equal(rows.getCount(), 2L);
    equal(rows.getKvs().get(0).getVersion(), 2L);
    var old = GetOption.builder().withRevision(first.getHeader().getRevision()).build();
    equal(wait(keys.get(bytes("k/1"), old)).getKvs().get(0).getValue(), bytes("1"));
    var prefix = DeleteOption.builder().isPrefix(true).build();
    equal(wait(keys.delete(bytes("k/"), prefix)).getDeleted(), 2L);
  }

  static void transactions(Client client) throws Exception {
    var keys = client.getKVClient();
    for (boolean isNew : new boolean[] {true, false}) {
      var missing = new Cmp(bytes("t"), Cmp.Op.EQUAL, CmpTarget.createRevision(0));
      var put = Op.put(bytes("t"), bytes("1"), PutOption.DEFAULT);
      var get = Op.get(bytes("t"), GetOption.DEFAULT);
      var response = wait(keys.txn().If(missing).Then(put).Else(get).commit());
      equal(response.isSucceeded(), isNew);
      equal(response.getGetResponses().size(), isNew ? 0 : 1);
    }
  }

  static void watches(Client client) throws Exception {
    var keys = client.getKVClient();
    long start = wait(keys.put(bytes("w/1"), bytes("1"))).getHeader().getRevision();
    var events = new LinkedBlockingQueue<WatchEvent>();
    var options = WatchOption.builder().isPrefix(true).withRevision(start).withPrevKV(true);
    var listener = Watch.listener(response -> events.addAll(response.getEvents()));
    try (var watcher = client.getWatchClient().watch(bytes("w/"), options.build(), listener)) {
      wait(keys.delete(bytes("w/1")));
      equal(events.poll(20, TimeUnit.SECONDS).getEventType(), WatchEvent.EventType.PUT);
      var deleted = events.poll(20, TimeUnit.SECONDS);
      equal(deleted.getEventType(), WatchEvent.EventType.DELETE);
      equal(deleted.getPrevKV().getValue(), bytes("1"));
    }
  }

  static void errors(Client client) throws Exception {
    var keys = client.getKVClient();
    var future = GetOption.builder().withRevision(1_000_000).build();
    try {
      wait(keys.get(bytes("e"), future));
      throw new AssertionError("reading a future revision succeeded");
    } catch (ExecutionException error) {
      equal(error.getCause().getMessage().contains("future revision"), true);
    }
  }

  static void leases(Client client) throws Exception {
    var leases = client.getLeaseClient();
    long id = wait(leases.grant(60)).getID();
    var option = PutOption.builder().withLeaseId(id).build();
    wait(client.getKVClient().put(bytes("l"), bytes("1"), option));
    var alive = new LinkedBlockingQueue<LeaseKeepAliveResponse>();
    try (var keeper = leases.keepAlive(id, Observers.observer(alive::add))) {
      equal(alive.poll(20, TimeUnit.SECONDS).getTTL(), 60L);
    }
    var withKeys = LeaseOption.builder().withAttachedKeys().build();
    equal(wait(leases.timeToLive(id, withKeys)).getKeys().get(0), bytes("l"));
    wait(leases.revoke(id));
    equal(wait(client.getKVClient().get(bytes("l"))).getCount(), 0L);
  }

  static void locks(Client client) throws Exception {
    long first = wait(client.getLeaseClient().grant(60)).getID();
    long second = wait(client.getLeaseClient().grant(60)).getID();
    var locks = client.getLockClient();
    var key = wait(locks.lock(bytes("lock"), first)).getKey();
    var waiting = locks.lock(bytes("lock"), second);
    equal(waiting.isDone(), false);
    wait(locks.unlock(key));
    wait(locks.unlock(wait(waiting).getKey()));
  }

  static void elections(Client client) throws Exception {
    long lease = wait(client.getLeaseClient().grant(60)).getID();
    var elections = client.getElectionClient();
    LeaderKey leader = wait(elections.campaign(bytes("e"), lease, bytes("a"))).getLeader();
    wait(elections.proclaim(leader, bytes("b")));
    equal(wait(elections.leader(bytes("e"))).getKv().getValue(), bytes("b"));
    wait(elections.resign(leader));
  }

  static void maintenance(Client client) throws Exception {
    equal(wait(client.getClusterClient().listMember()).getMembers().size(), 1);
    equal(wait(client.getMaintenanceClient().listAlarms()).getAlarms().size(), 0);
  }
}
