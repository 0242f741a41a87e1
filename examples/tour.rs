//! A tour of every call in the client library. See `examples/errors.rs` for its errors.
//!
//! Run `cargo run --example tour` against a running cluster.

use std::time::{Duration, Instant, SystemTime};

use quicraft::client::{
    Action, ChangeKinds, Client, Condition, Consistency, Error, Filter, FrontendStats, Key, Keys,
    LeaseId, Level, LogLevel, Manage, MemberKind, Options, Read, Relation, RoleName, Row, ScanMode,
    ScanRequest, Sort, Status, StepResult, TIMEOUT_MAX, Txn, from_key, key, prefix, prefix_end,
    range,
};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:7001".into());
    let options = Options { endpoints: vec![endpoint.clone()], ..Options::default() };
    Client::connect(options).await?.close().await;
    let builder = Client::builder().endpoints([endpoint.clone()]).certs("certs", "client");
    let client = builder.timeout(Duration::from_secs(10)).pinned().connect().await?;
    assert!(client.with_timeout(HOUR).timeout() <= TIMEOUT_MAX);

    one_key(&client).await?;
    many_keys(&client).await?;
    transactions(&client).await?;
    changes(&client).await?;
    leases(&client).await?;
    locks(&client).await?;
    history(&client).await?;
    nodes(&client, &endpoint).await?;
    client.close().await;
    tokio::task::spawn_blocking(move || without_async(endpoint)).await.map_err(local)?
}

fn local(error: impl ToString) -> Error {
    Error::Local(error.to_string())
}

async fn one_key(client: &Client) -> Result<(), Error> {
    let first = client.put("tour/a", "1").await?;
    client.append("tour/a", "2").await?;
    let value = client.get("tour/a").await?.expect("it was written");
    assert_eq!((&value.bytes[..], value.version, value.create_revision), (&b"12"[..], 2, first));
    assert!(client.get_at("tour/a", first).await?.is_some());
    assert!(client.get_local("tour/a", None).await?.is_some());

    let written = client.write("tour/a").if_revision(value.revision).previous().put("3").await?;
    assert_eq!(written.previous, Some(value));
    client.write("tour/a").if_value("3").keep_lease().append("4").await?;
    client.write("tour/a").when(Keys::exists).put("5").await?;
    let leased = client.write("tour/b").if_absent().ttl(HOUR).put("1").await?;
    assert!(leased.own_lease.is_some() && leased.revision > written.revision);
    client.write("tour/c").lease(leased.own_lease).put("1").await?;
    assert_eq!(client.write("tour/b").if_exists().delete().await?.count, 1);
    println!("one key: {:?}", client.delete("tour/a").await?);
    Ok(())
}

async fn many_keys(client: &Client) -> Result<(), Error> {
    for name in ["a", "b", "c"] {
        client.put(format!("tour/{name}"), name).await?;
    }
    let all = ScanRequest {
        consistency: Consistency::Local,
        filter: Filter { revision: (1, u64::MAX), ..Filter::ANY },
        sort: Sort::Revision,
        mode: ScanMode::Keys,
        reverse: true,
        limit: 2,
        node: None,
        revision: None,
        ..ScanRequest::prefix("tour/")
    };
    assert!(all.filter.matches(1, 1) && all.to == prefix_end(&all.from));
    let mut rows = client.scan(all).await?;
    let row = rows.next().await?.expect("there are three");
    assert_eq!(&row.key[..], b"tour/c");
    assert!(rows.next().await?.is_some() && rows.next().await?.is_none());
    let end = rows.finish().await?;
    assert!(end.more && end.rows == 2 && rows.end() == Some(end));

    let count = ScanRequest { mode: ScanMode::Count, ..ScanRequest::range("tour/a", "tour/c") };
    println!("many keys: {}", client.scan(count).await?.finish().await?.rows);
    let removed = client.delete_keys(range("tour/a", "tour/c")).await?;
    assert_eq!((removed.count, removed.previous.len()), (2, 0));
    for sort in [Sort::Version, Sort::CreateRevision, Sort::Value] {
        let request =
            ScanRequest { sort, consistency: Consistency::Linearizable, ..Default::default() };
        client.scan(request).await?.finish().await?;
    }
    client.delete_keys(from_key("tour/")).await?;
    Ok(())
}

/// One condition of each kind, for a key that was never written.
fn conditions(new: &Key) -> [Condition; 6] {
    [
        new.is_missing(),
        new.version(Relation::Less, 1),
        new.create_revision(Relation::Equal, 0),
        new.revision(Relation::Equal, 0),
        new.lease(Relation::Equal, LeaseId::NONE),
        new.value(Relation::NotEqual, "1"),
    ]
}

async fn transactions(client: &Client) -> Result<(), Error> {
    let new = || key("tour/new");
    let other = key("tour/other");
    let inner = Txn::new().when(other.exists()).otherwise(other.delete()).then(other.touch());
    let read: Read = prefix("tour/").get().limit(9).sort(Sort::Key).reverse().mode(ScanMode::Rows);
    let mut txn = client.txn();
    for condition in conditions(&new()).into_iter().take(5) {
        txn = txn.when(condition);
    }
    let txn = txn.then(new().put("1").ttl(HOUR).previous()).then(read.filter(Filter::ANY));
    let done = txn.then(Action::from(inner)).otherwise(new().get()).commit().await?;
    assert!(done.succeeded && done.rows(1).len() == 1);
    for result in done.results.into_iter().flatten() {
        match result {
            StepResult::Put { previous } => assert_eq!(previous, None),
            StepResult::Deleted { count, previous } => println!("{count} keys, {previous:?}"),
            StepResult::Rows { rows, more, count } => println!("{rows:?}, {more}, {count}"),
            StepResult::Txn { succeeded, results } => println!("{succeeded}, {results:?}"),
            other => println!("{} rows", other.into_rows().len()),
        }
    }
    let greater = new().value(Relation::Greater, "0");
    let then = new().append("2").lease(LeaseId::NONE).keep_lease();
    let again = Txn::new().when(greater).then(then).then(new().get().at(1)).then(new().delete());
    println!("transactions: {:?}", again.check());
    let swap = Txn::new().when(new().has_value("1")).then(new().delete().previous());
    assert!(matches!(Action::from(new().delete()), Action::Delete(_)));
    assert!(matches!(Action::from(new().get()), Action::Read(_)));
    assert_eq!(
        client.transact(&swap).await?.results.map_or(0, |results| results[0].rows().len()),
        1
    );
    assert!(!client.txn().local(None).when(new().exists()).commit().await?.succeeded);
    Ok(())
}

async fn changes(client: &Client) -> Result<(), Error> {
    let first = client.put("tour/a", "1").await?;
    client.put("tour/a", "2").await?;
    client.delete("tour/a").await?;
    let watch = client.watch(prefix("tour/")).since(first).previous().kinds(ChangeKinds::All);
    let mut stream = watch.fill_gaps().local(None).start().await?;
    let change = stream.next().await?;
    assert_eq!((change.revision, change.before), (first, None));
    assert!(change.now.is_some_and(|row: Row| row.version == 1 && row.lease == LeaseId::NONE));
    assert_eq!(stream.next_revision().await?.len(), 1);
    assert!(stream.progress().await? >= stream.revision());
    let _revisions = stream.revisions();

    let present = client.watch(key("tour/a")).with_current().kinds(ChangeKinds::Deletes);
    println!("changes: {:?}", present.start().await?.next().await?.key);
    for kinds in [ChangeKinds::Puts, ChangeKinds::None] {
        client.watch(key("tour/a")).kinds(kinds).start().await?;
    }
    Ok(())
}

async fn leases(client: &Client) -> Result<(), Error> {
    // This lease is kept alive automatically until it is closed or dropped.
    let lease = client.lease(Duration::from_secs(10)).await?;
    client.write("tour/a").lease(lease.id()).put("1").await?;
    assert!(lease.is_alive() && lease.safe_until() > Instant::now());
    assert!(tokio::time::timeout(lease.ttl() / 100, lease.lost()).await.is_err());
    lease.close().await?;
    assert_eq!(client.get("tour/a").await?, None);

    // The low-level API leaves keep-alives and revocation to the caller.
    let leases = client.leases();
    let (id, ttl) = leases.grant(HOUR).await?;
    assert_eq!((leases.keep_alive(id).await?, leases.keys(id).await?.len()), (ttl, 0));
    let shown = leases.show(id).await?;
    assert_eq!((shown.id, shown.keys, shown.ttl_s), (id, 0, ttl.as_secs()));
    assert!(shown.left_ms > 0 && !leases.list().await?.is_empty());
    assert!(leases.revoke_unused(id).await?);
    leases.grant_as(id, HOUR).await?;
    println!("leases: {id} revoked at revision {}", leases.revoke(id).await?);
    Ok(())
}

async fn locks(client: &Client) -> Result<(), Error> {
    let client = client.with_lock_ttl(Duration::from_secs(5));
    let lock = client.lock("tour").await?;
    assert!(lock.is_held() && lock.safe_until() > Instant::now() && lock.lease().is_some());
    assert!(client.try_lock("tour").await?.is_none());
    let holder = client.get(lock.key()).await?.expect("the lock is held");
    assert_eq!(holder.create_revision, lock.fencing_revision());
    assert!(client.txn().when(lock.is_mine()).commit().await?.succeeded);
    assert!(tokio::time::timeout(Duration::from_millis(10), lock.lost()).await.is_err());
    lock.release().await?;

    let leadership = client.elect("tour", "ann").await?;
    assert!(client.try_elect("tour", "bob").await?.is_none());
    leadership.proclaim("ann, again").await?;
    let leader = client.leader_of("tour").await?.expect("ann is the leader");
    assert_eq!(client.observe("tour").next().await?.value, leader.value);
    println!("locks: the leader is {:?}", leader.value);
    leadership.resign().await
}

async fn history(client: &Client) -> Result<(), Error> {
    let revision = client.put("tour/a", "1").await?;
    assert!(client.revision_ago(Duration::ZERO).await? <= revision);
    println!("history: {:?}", client.revision_at(SystemTime::now()).await);
    client.compact(revision).await?;
    let mut snapshot = client.snapshot().await?;
    let (_index, length) = snapshot.header().await?;
    let mut bytes = 0;
    while let Some(chunk) = snapshot.next().await? {
        bytes += chunk.len() as u64;
    }
    assert_eq!(bytes, length);
    Ok(())
}

async fn nodes(client: &Client, endpoint: &str) -> Result<(), Error> {
    let member = client.current_members().await?.remove(0);
    assert!(client.members().contains(&member) && member.kind == MemberKind::Voter);
    let status = client.status(member.id).await?;
    assert!(status.role != RoleName::Leader || client.leader() == Some(member.id));
    assert!(status.level >= Level::FIRST && status.doors.client.connections > 0);
    assert!(client.local_status().await?.term >= status.term);
    show(&status);
    let all = client.status_all().await;
    let looks = client.inspect_all().await;
    assert!(looks.len() == all.len() && looks.iter().all(|look| !look.is_closed));
    for node in client.health().await {
        println!("{} is reachable: {}", node.address, node.checks.is_ok());
    }
    for level in LogLevel::ALL {
        let is_loud = matches!(level, LogLevel::Debug | LogLevel::Trace);
        let is_quiet = matches!(level, LogLevel::Warn | LogLevel::Error | LogLevel::Off);
        println!("{level}: {is_loud}, {is_quiet}");
    }
    client.set_log_level(member.id, Some("tour"), LogLevel::Info, HOUR).await?;
    let facts = client.facts(endpoint).await?.len();
    let (files, metrics) = (client.report(member.id).await?, client.metrics(member.id).await?);
    println!("nodes: {} files, {} and {facts} bytes", files.len(), metrics.len());
    match client.ui_token().await {
        Ok(pass) => println!("{} for {:?}: {}, {}", pass.url, pass.ttl, pass.token, pass.is_remote),
        Err(error) => println!("no status page: {error}"),
    }
    let new = Manage::Add {
        name: "tour".into(),
        peer_address: "127.0.0.1:9".into(),
        client_address: "127.0.0.1:8".into(),
        data: 0,
        stays: true,
        rejoins: false,
    };
    let id = client.manage(&new).await?;
    let kinds: Vec<_> = client.current_members().await?.iter().map(|member| member.kind).collect();
    assert!(kinds.contains(&MemberKind::Learner) && !kinds.contains(&MemberKind::Leaving));
    for refused in [Manage::Promote { id }, Manage::Transfer { to: id }] {
        println!("{:?}", client.manage(&refused).await.map_err(|error| error.to_string()));
    }
    client.manage(&Manage::Remove { id }).await?;
    Ok(())
}

fn show(status: &Status) {
    let role = match status.role {
        RoleName::Leader => "leader",
        RoleName::Follower => "follower",
        RoleName::PreCandidate | RoleName::Candidate => "candidate",
        RoleName::Repairing => "repairing",
        _ => "unknown role",
    };
    let Status { name, cluster, version, applied_index, commit_index, .. } = status;
    println!("{name} of {cluster}, {version}, {role}: {applied_index} of {commit_index}");
    println!("log: {} to {}", status.snapshot_index, status.last_log_index);
    println!("durable: {}, {} B", status.durable_index, status.log_bytes);
    println!("store: {} keys, {} B, {:x}", status.keys, status.store_bytes, status.state_hash);
    println!("revisions: {} to {}", status.oldest_revision, status.revision);
    println!("{} watches, {} leases, full: {}", status.watches, status.leases, status.is_disk_full);
    println!("level {} of {}", status.level, status.level_supported);
    let FrontendStats { client, reply_bytes, half_frame_bytes, held_reads, .. } = &status.doors;
    println!("now: {reply_bytes} B out, {half_frame_bytes} B in, {held_reads} reads wait");
    println!(
        "aborted: {} {} {}",
        status.doors.not_taken, status.doors.half_frames, status.doors.busy
    );
    println!("handshakes: {} in progress, {} retried", client.half_open, client.retried);
    println!(
        "rejected: {} {}; {} {}",
        client.ignored, client.refused, client.failed, client.timed_out
    );
    for peer in &status.peers {
        println!("{}, {}: {}", peer.id, peer.alive, peer.match_index);
    }
    for certificate in &status.certificates {
        println!("{}: {}, {}", certificate.name, certificate.days_left, certificate.not_after_s);
    }
}

fn without_async(endpoint: String) -> Result<(), Error> {
    let builder = Client::builder().endpoints([endpoint]).certs("certs", "client");
    let client = quicraft::client::blocking::Client::connect(builder)?;
    let first = client.put("tour/a", "1")?;
    client.append("tour/a", "2")?;
    assert!(client.get("tour/a")?.is_some());
    let key = client.scan(ScanRequest::prefix("tour/"))?.next().expect("there is one")?.key;
    assert_eq!(client.changes(client.watch(prefix("tour/")).since(first))?.take(2).count(), 2);
    client.wait(client.lock("tour")?.release())?;
    client.wait(client.lease(HOUR)?.close())?;
    client.transact(&Txn::new().then(self::key("tour/b").put("1")))?;
    println!("without async: {key:?}, {:?}", client.delete("tour/a")?);
    client.close();
    Ok(())
}
