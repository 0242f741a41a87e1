//! Health findings for expiring certificates and for clock skew.

use std::process::Command;
use std::time::Duration;

use crate::harness::short_lived::shorten;
use crate::site::Site;
use crate::table::{NO_RESERVE, State, WELL};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test]
async fn a_certificate_ends() {
    let mut site = Site::start(3, "").await;
    let certs = site.cluster.path("certs");
    shorten(&certs, "n3", DAY * 10);
    let soon = ["certificate_expiring: n3's certificate expires in … days", WELL.findings[0]];
    let found = site.is(State { name: "expiry is near", findings: &soon, ..WELL }).await;
    site.type_next(&found[0]);
    site.is(State { name: "renewed with the suggested command", ..WELL }).await;

    shorten(&certs, "n3", Duration::from_secs(15));
    // Clients cannot query a node whose certificate has expired. Only its logs have the finding.
    site.leave_out(2);
    let over =
        ["?certificate_expired: n3's certificate has expired: new connections fail", NO_RESERVE];
    let found = site.is(State { name: "a certificate has expired", findings: &over, ..WELL }).await;
    site.type_next(&found[0]);
    site.ask_again(2);
    site.is(State { name: "renewed, and the node is back", ..WELL }).await;
    site.end();
}

/// C source of an `LD_PRELOAD` library that sets the wall clock of a process one hour ahead.
const CLOCK: &str = "#define _GNU_SOURCE\n#include <dlfcn.h>\n#include <time.h>\n\
    int clock_gettime(clockid_t c, struct timespec *t) {\n\
    int r = ((int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, \"clock_gettime\"))(c, t);\n\
    if (c == CLOCK_REALTIME) t->tv_sec += 3600;\n  return r;\n}\n";

#[tokio::test]
async fn a_clock_is_wrong() {
    let mut site = Site::prepare(3, 0, "");
    let [source, library] = ["clock.c", "clock.so"].map(|name| site.cluster.path(name));
    std::fs::write(&source, CLOCK).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    assert!(compiler.status().unwrap().success());
    (0..2).for_each(|i| site.run(i));
    site.run_by(2, &format!("env LD_PRELOAD={} quicraft node", library.display()));
    site.settle().await;
    let wrong = ["clock_wrong: n3's clock is … s ahead: set it by NTP", WELL.findings[0]];
    site.is(State { name: "a clock is wrong", findings: &wrong, ..WELL }).await;
    site.end();
}
