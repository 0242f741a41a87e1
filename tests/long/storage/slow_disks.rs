//! Clusters in which every fsync takes longer than the election timeout.

use std::fs;
use std::process::Command;
use std::time::Instant;

use harness::preload::dynamic_binary;
use harness::{Bootstrap, Cluster, WAIT_TIMEOUT, test_native_and_etcd};

test_native_and_etcd! {
    writes_continue_and_a_lost_leader_is_replaced_while_all_fsyncs_are_slow,
}

/// C source of an `LD_PRELOAD` library that delays each durable write by 0.4 to 0.6 seconds while
/// the file `slow` exists.
const SLOW_SYNCS: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>
static void delay(void) {
    if (!access("slow", F_OK)) usleep(400000 + (rand() + 37717u * getpid()) % 200000);
}
int fdatasync(int fd) {
    delay();
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd);
}
int msync(void *at, size_t count, int flags) {
    delay();
    return ((int (*)(void *, size_t, int))dlsym(RTLD_NEXT, "msync"))(at, count, flags);
}
ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t at) {
    if (fcntl(fd, F_GETFL) & O_DSYNC) delay();
    ssize_t (*next)(int, const void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pwrite64");
    return next(fd, bytes, count, at);
}
"#;

/// The exact number of elections is checked in `tests/raft`, because CPU starvation causes
/// elections too.
async fn writes_continue_and_a_lost_leader_is_replaced_while_all_fsyncs_are_slow(mode: Bootstrap) {
    // These are the native defaults. etcd's election timeout exceeds the delay.
    let timeouts = "heartbeat = '50ms'\nelection_timeout = '300ms'";
    let builder = Cluster::builder().binary(dynamic_binary());
    let mut cluster = builder.mode(mode).settings(timeouts).size(3).prepare();
    let [source, library] = ["slow.c", "slow.so"].map(|name| cluster.path(name));
    fs::write(&source, SLOW_SYNCS).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    assert!(compiler.status().unwrap().success());
    for i in 0..3 {
        let log_io = ["log_io = 'map'", "log_io = 'write'"][i % 2];
        let mut node = cluster.node_command_with(i, log_io);
        cluster.spawn_command(i, node.env("LD_PRELOAD", &library));
    }
    cluster.converge().await;
    let endpoints = (0..3).map(|i| cluster.endpoint(i)).collect();
    let client = cluster.client_for(endpoints, WAIT_TIMEOUT).await;
    client.put("key", "fast").await.unwrap();

    fs::write(cluster.path("slow"), "").unwrap();
    for _ in 0..5 {
        let started = Instant::now();
        client.put("key", "slow").await.unwrap();
        assert!(started.elapsed().as_millis() >= 400, "the library did not delay the write");
    }
    let leader = cluster.leader().await;
    cluster.kill9(leader);
    client.put("key", "after the failover").await.unwrap();
}
