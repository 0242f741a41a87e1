//! A running member can start no more threads, as if another program had filled `ulimit -u`.

use std::os::unix::process::CommandExt;
use std::process::Command;

use harness::drop_in::DropIn;
use harness::values::incompressible_text;
use harness::{binary, web};
use rustix::process::Signal;
use serde_json::json;

/// The limit does not apply to root.
const USER: u32 = 65534;

pub(crate) async fn a_member_that_cannot_start_threads_keeps_serving() {
    let mut member = DropIn::new("n1");
    // The build directory may be inaccessible to other users.
    member.shell(&format!("install -m 755 '{}' binary && chown -R {USER} .", binary()));
    member.start_with(member.path("binary"), |command| _ = command.uid(USER).gid(USER));
    member.put("key", "value").await;

    let mut limit = Command::new("prlimit");
    limit.args(["--nproc=1", "--pid", &member.pid().to_string()]).uid(USER).gid(USER);
    assert!(limit.status().unwrap().success());

    for path in ["/health", "/readyz", "/livez", "/metrics"] {
        let code = web::get(member.client, path).map(|response| response.code);
        assert_eq!(code, Some(200), "{path}: {}", member.log());
    }

    // This is enough data for several WAL segments, and for snapshots that use several threads.
    for key in 0..20 {
        member.put(&key.to_string(), incompressible_text(500_000)).await;
    }
    let all = json!({"key": "AA==", "range_end": "AA==", "sort_target": "VALUE"});
    assert_eq!(member.call("kv/range", all).await["count"], "21");
    member.call("maintenance/hashkv", json!({})).await;
    member.call("maintenance/defragment", json!({})).await;
    let endpoint = format!("--endpoints http://{}", member.client);
    member.shell(&format!("\"$0\" snapshot save saved.snap {endpoint}"));
    member.shell(&format!("\"$0\" backup now --to \"$PWD\" {endpoint}"));

    assert!(member.is_running(), "{}", member.log());
    member.stop(Signal::TERM).await;
    assert!(!member.log().contains("panicked"), "{}", member.log());
}
